// The rules for the TypeScript client, the dashboard and their tests. `.ci/run lint` chooses the files.
import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";
import typescript from "typescript-eslint";

const IN_BROWSER = ["src/server/dashboard/**", "simulations/lab/sim/page/**"];

export default defineConfig(
  { ignores: ["**/vendor/**"] },
  js.configs.recommended,
  { files: ["**/*.ts"], extends: [typescript.configs.recommended] },
  // The tests of the dashboard run in Node, and pass functions to a browser.
  { files: [...IN_BROWSER, "tests/dashboard/**"], languageOptions: { globals: globals.browser } },
  { ignores: IN_BROWSER, languageOptions: { globals: globals.node } },
);
