// Tests how the package loads. Run `npm run build` first.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createRequire } from "node:module";
import test from "node:test";

import { Client, Refused } from "folkmoot-client";

test("CommonJS loads the package without the `require` of ES modules, which Jest and Node 20.15 lack", () => {
  const flags = ["--no-experimental-require-module"].filter((it) => process.allowedNodeEnvironmentFlags.has(it));
  const script = 'console.log(typeof new (require("folkmoot-client").Client)().get)';
  const options = { cwd: new URL("..", import.meta.url), encoding: "utf8" };
  assert.equal(execFileSync(process.execPath, [...flags, "-e", script], options), "function\n");
});

test("`require` and `import` give the same classes", () => {
  const required = createRequire(import.meta.url)("folkmoot-client");
  assert.deepEqual([required.Client, required.Refused], [Client, Refused]);
});

test("Jest's jsdom, which has the conditions of both Node and a browser, gets the client for browsers", () => {
  const options = { cwd: new URL("..", import.meta.url), encoding: "utf8" };
  const flags = ["--conditions=browser", "-p", 'require.resolve("folkmoot-client")'];
  assert.match(execFileSync(process.execPath, flags, options), /dist.cjs.index\.js/);
});

test("a client warns once of fake timers, and not of real ones", async (t) => {
  const warnings = [];
  const client = new Client({ nodes: "http://127.0.0.1:1", onWarning: (text) => warnings.push(text) });
  t.after(() => client.close());
  const warningsAfterRead = async () => {
    await assert.rejects(client.get("notes/a"));
    return warnings.filter((it) => it.includes("doNotFake")).length;
  };
  assert.equal(await warningsAfterRead(), 0);
  queueMicrotask.clock = {};
  t.after(() => delete queueMicrotask.clock);
  assert.deepEqual([await warningsAfterRead(), await warningsAfterRead()], [1, 1]);
});
