// Tests the cache against a fake node. Run `tsc` first.

import assert from "node:assert/strict";
import test from "node:test";
import { setImmediate } from "node:timers/promises";

import { Client } from "../dist/client.js";

test("at most 32 lookups wait, and only one for each key", async () => {
  const waiting = new Set();
  let [most, repeated] = [0, 0];
  async function fetch(_url, { body }) {
    const { key, wait_ms } = await new Response(body).json();
    if (wait_ms === 0) return Response.json({ state: "busy" });
    if (waiting.has(key)) repeated += 1;
    most = Math.max(most, waiting.add(key).size);
    await setImmediate();
    waiting.delete(key);
    return Response.json({ state: "hit", value: key });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
  const keys = Array.from({ length: 150 }, (_, n) => `key ${Math.floor(n / 3)}`);
  const values = await Promise.all(keys.map((key) => client.cache("tool").getOrCompute(key, assert.fail)));
  assert.deepEqual({ values, most, repeated }, { values: keys, most: 32, repeated: 0 });
  await client.close();
});

test("a caller pauses if the node has no room, and computes the value after its wait", async () => {
  let lookups = 0;
  async function fetch(_url, { body }) {
    const { wait_ms } = await new Response(body).json();
    lookups += 1;
    return wait_ms === 0 ? Response.json({ state: "busy" }) : Response.json({}, { status: 429 });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
  assert.equal(await client.cache("tool").getOrCompute("k", async () => 7, { waitMs: 300 }), 7);
  assert.ok(lookups < 20, `${lookups} lookups`);
  await client.close();
});

test("a missing key does not invalidate the whole tool", async () => {
  const sent = [];
  async function fetch(url, { body }) {
    if (url.includes("/v1/ticket")) return Response.json({ ticket: "t" });
    sent.push(await new Response(body).json());
    return Response.json({ removed: 1 });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
  const cache = client.cache("tool");
  for (const selection of [undefined, {}, { key: undefined }, { tag: null }]) {
    await assert.rejects(cache.invalidate(selection), TypeError);
  }
  await Promise.all([cache.invalidate({ key: "k" }), cache.invalidateAll()]);
  assert.deepEqual(sent, [{ key: "k" }, {}]);
  await client.close();
});

test("the wait ends behind a caller that waits longer", { timeout: 20_000 }, async () => {
  let answer;
  const computed = new Promise((resolve) => (answer = resolve));
  async function fetch(_url, { body }) {
    const { wait_ms } = await new Response(body).json();
    return Response.json(wait_ms > 1_000 ? await computed : { state: "busy" });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
  const patient = client.cache("tool").getOrCompute("k", assert.fail);
  assert.equal(await client.cache("tool").getOrCompute("k", async () => 7, { waitMs: 300 }), 7);
  answer({ state: "hit", value: 8 });
  assert.equal(await patient, 8);
  await client.close();
});

test("a caller stays at a node that has no room", async () => {
  const asked = new Set();
  async function fetch(url, { body }) {
    asked.add(url);
    const { wait_ms } = await new Response(body).json();
    return wait_ms === 0 ? Response.json({ state: "busy" }) : Response.json({}, { status: 429 });
  }
  const nodes = ["http://127.0.0.1:1", "http://127.0.0.1:2"];
  const client = new Client({ nodes }, { fetch, unsent: () => undefined });
  await client.cache("tool").getOrCompute("k", async () => 7, { waitMs: 300 });
  assert.equal(asked.size, 1);
  await client.close();
});

test("all callers compute at once if the node has no lease left", { timeout: 20_000 }, async () => {
  const [states, asked] = [["busy", "busy"], new Set()];
  async function fetch(url) {
    asked.add(url.split("/").at(-1));
    return Response.json({ state: states.pop() ?? "full" });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
  const running = [];
  const compute = () => new Promise((resolve) => running.push(resolve) === 3 && running.forEach((end, n) => end(n)));
  const values = await Promise.all([1, 2, 3].map(() => client.cache("tool").getOrCompute("k", compute)));
  assert.deepEqual([values.sort(), [...asked]], [[0, 1, 2], ["lookup"]]);
  await client.close();
});

test("a node that hangs does not delay the error of a computation", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  let isAborted;
  async function fetch(_url, { method, signal }) {
    if (method !== "DELETE") return Response.json({ state: "fill", lease: "l" });
    t.mock.timers.tick(5_000);
    isAborted = signal.aborted;
    throw new Error("no answer");
  }
  const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
  await assert.rejects(client.cache("tool").getOrCompute("k", () => Promise.reject(new RangeError())), RangeError);
  assert.ok(isAborted);
  await client.close();
});
