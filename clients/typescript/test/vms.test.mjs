// Tests under which name a VM runs, against a fake node. Run `tsc` first.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import test from "node:test";

import { Client } from "../dist/client.js";

const problem = (status, code) => Response.json({ type: `urn:folkmoot:problem:${code}`, detail: code }, { status });
const named = (worker) => Response.json({ worker });

/** Holds a VM, and returns the workers that its requests have named. `own` answers each question for the name. */
async function workersOf(own, options = {}, nodes = ["http://127.0.0.1:1"]) {
  const workers = new Set();
  async function fetch(url, { body }) {
    if (url.endsWith("/v1/own-worker")) return own();
    const sent = await new Response(body).json();
    if ("worker" in sent) workers.add(sent.worker);
    return Response.json({ token: 7 });
  }
  const client = new Client({ nodes, onWarning() {} }, { fetch, unsent: () => undefined });
  try {
    await client.vms.hold("web").run(() => {}, options);
    return [...workers];
  } finally {
    await client.close();
  }
}

test("the default worker is the node of this host", async () => {
  assert.deepEqual(await workersOf(() => named("ash")), ["ash"]);
  assert.deepEqual(await workersOf(() => named("ash"), { holder: "yew" }), ["yew"]);
});

test("the node of another host, and several nodes mean the host name", async () => {
  assert.deepEqual(await workersOf(() => named(null)), [hostname()]);
  assert.deepEqual(await workersOf(() => named("ash"), {}, ["http://127.0.0.1:1", "http://127.0.0.1:2"]), [hostname()]);
});

test("the client waits for the name as long as for the grant", async () => {
  const answers = [problem(503, "unavailable"), problem(503, "unavailable"), named("ash")];
  assert.deepEqual(await workersOf(() => answers.shift()), ["ash"]);
  await assert.rejects(workersOf(() => problem(503, "unavailable"), { waitMs: 0 }), /unavailable/);
});

test("a lasting refusal does not lead to the host name", async () => {
  await assert.rejects(workersOf(() => problem(403, "forbidden")), { code: "forbidden" });
});
