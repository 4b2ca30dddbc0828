// Tests the name of a worker, and its warning about a drain. Run `tsc` first.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import test from "node:test";

import { Client } from "../dist/client.js";

test("each worker names its host, and warns once about a drain", async (t) => {
  const [claims, warnings] = [[], []];
  async function fetch(_url, { body }) {
    const { worker, host } = await new Response(body).json();
    claims.push([worker, host]);
    return Response.json({ task: null, drained: worker });
  }
  const options = { nodes: "http://127.0.0.1:1", onWarning: (text) => warnings.push(text) };
  const client = new Client(options, { fetch, unsent: () => undefined });
  t.after(() => client.close());
  const [queue, name] = [client.queue("q"), `${hostname()}-${process.pid}`];
  for (const worker of [undefined, undefined, "ash"]) assert.equal(await queue.claim({ worker }), undefined);
  assert.deepEqual(claims.slice(1), [[name, hostname()], ["ash", hostname()]]);
  assert.deepEqual(warnings, [name, "ash"]);
});

const never = (signal) => new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));

/** Runs `handler` for one task, and returns the reports. `handler` can stop the worker with its third argument. */
async function reportsOf(handler) {
  const [reports, stop] = [[], new AbortController()];
  async function fetch(url, { method, body }) {
    if (!url.includes("/v1/tasks/")) return Response.json({ token: 7, task: { id: "t" } });
    const { retry } = await new Response(body).json();
    reports.push(method === "DELETE" ? "given back" : `${url.split("/").pop()}${retry === false ? " for good" : ""}`);
    stop.abort();
    return Response.json({});
  }
  const client = new Client({ nodes: "http://127.0.0.1:1", onWarning() {} }, { fetch });
  await client.queue("q").work((task, signal) => handler(task, signal, () => stop.abort()), { signal: stop.signal });
  return reports;
}

const HANDLERS = {
  "throws a value without a text": [() => Promise.reject(Object.create(null)), "fail"],
  "returns no JSON": [() => ({ toJSON: () => Array(-1) }), "fail for good"],
  "reports by itself": [(task) => task.fail("hopeless", { retry: false }), "fail for good"],
  "finishes after a stop": [(_, __, stop) => (stop(), "sent"), "complete"],
  "returns early after a stop": [(_, __, stop) => void stop(), "given back"],
  "throws after a stop": [(_, signal, stop) => Promise.all([never(signal), stop()]), "given back"],
};

for (const [name, [handler, report]] of Object.entries(HANDLERS)) {
  test(`a handler that ${name}: ${report}`, async () => assert.deepEqual(await reportsOf(handler), [report]));
}

test("a grant that crosses an abort is released", async () => {
  const calls = {
    "/v1/locks/l": (client, signal) => client.lock("l").run(assert.fail, { signal }),
    "/v1/tasks/t/claim": (client, signal) => client.queue("q").claim({ signal }),
    "/v1/cache/c/lease": (client, signal) => client.cache("c").getOrCompute("k", assert.fail, { signal }),
  };
  for (const [released, call] of Object.entries(calls)) {
    const [stop, deleted] = [new AbortController(), []];
    let [id, answer] = [];
    async function fetch(url, { method, headers }) {
      if (method === "DELETE") return deleted.push(new URL(url).pathname), answer(), Response.json({});
      id = headers["folkmoot-wait"];
      await new Promise((resolve) => ((answer = resolve), stop.abort()));
      return Response.json({ token: 7, task: { id: "t" }, state: "fill", lease: "l" });
    }
    const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch });
    await assert.rejects(call(client, stop.signal), { name: "AbortError" });
    await client.close();
    assert.deepEqual(deleted, [`/v1/waits/${id}`, released]);
  }
});
