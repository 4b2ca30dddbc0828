// Runs the official conformance suite against `/mcp`: node conformance.js PROGRAM URL
//
// The suite is made for SDKs. Many scenarios call tools that only its own example server has.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, readFileSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";

const APPLY = [
  "caching",
  "dns-rebinding-protection",
  "http-header-validation",
  "ping",
  "resources-list",
  "sep-2164-resource-not-found",
  "server-initialize",
  "server-stateless",
  "tools-list",
];
/** docs/internals/testing.md has the same list. */
const OTHERS = [
  // They need the tools or resources of the example server.
  /^(tools-call-|resources-read-|resources-templates-read|json-schema-2020-12|http-custom-header-)/,
  // They need optional capabilities.
  /^(prompts-|completion-|logging-|resources-(un)?subscribe|elicitation-|input-required-|tasks-|sep-2640-skills-)/,
  // They need sessions.
  /^(server-session-lifecycle|server-sse-)/,
];
/** Single checks that need prompts, or tools of the example server. */
const OTHER_CHECKS = [
  "sep-2549-prompts-list-caching-hints",
  "sep-2575-http-server-no-independent-requests-on-stream",
  "sep-2575-missing-capability-http-400",
  "sep-2575-server-no-log-without-loglevel",
  "sep-2575-server-rejects-undeclared-capability",
];

const results = mkdtempSync(`${tmpdir()}/folkmoot-conformance-`);
process.on("exit", () => rmSync(results, { recursive: true }));
const node = parseInt(process.versions.node) >= 22 ? process.execPath : `${process.env.CI_TOOLS}/node/bin/node`;
const suite = "node_modules/@modelcontextprotocol/conformance/dist/index.js";
const run = spawnSync(node, [suite, "server", "--url", `${process.argv[3]}/mcp`, "--suite", "all", "-o", results]);
assert(!run.error, `the suite needs Node 22: run \`.ci/install node\` (${run.error})`);

const passed = [];
for (const folder of readdirSync(results)) {
  const scenario = folder.replace(/^server-|-\d{4}-\d\d-\d\dT.*$/g, "");
  if (OTHERS.some((other) => other.test(scenario))) continue;
  const checks = JSON.parse(readFileSync(`${results}/${folder}/checks.json`));
  const failed = checks.filter(({ id, status }) => /FAILURE|WARNING/.test(status) && !OTHER_CHECKS.includes(id));
  assert.deepEqual(failed, [], scenario);
  const count = checks.filter(({ status }) => status === "SUCCESS").length;
  console.log(`${scenario}: ${count} checks passed`);
  if (count) passed.push(scenario);
}
assert.deepEqual(passed.sort(), APPLY, `these passed: ${passed}\n${run.stderr}`);
