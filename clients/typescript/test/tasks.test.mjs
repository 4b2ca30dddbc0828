// Tests the name of a worker, and its warning about a drain. Run `tsc` first.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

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

/** A node with one task in the queue `q`. `write` answers each write. `signal` is a SIGTERM for all workers. */
function fake(write) {
  const [log, listeners] = [[], new Set()];
  let claims = 0;
  async function fetch(url, { method, signal }) {
    if (url.includes("/ticket")) return Response.json({ ticket: "t" });
    if (url.includes("/docs/")) return await write(signal), log.push("written"), Response.json({});
    if (url.includes("/v1/tasks/")) log.push({ PUT: "renewed", POST: "done", DELETE: "given back" }[method]);
    if (url.includes("/q/claim") && !claims++) return Response.json({ token: 7, task: { id: "t" } });
    return await sleep(5), Response.json({});
  }
  const delayExit = (listener) => (listeners.add(listener), () => listeners.delete(listener));
  const options = { nodes: "http://127.0.0.1:1", onWarning: (text) => log.push(text) };
  const client = new Client(options, { fetch, delayExit, unsent: () => undefined });
  return { client, log, signal: (isUrgent) => listeners.forEach((listener) => listener(isUrgent)) };
}

for (const byHand of [false, true]) {
  test(`a task is done only after its writes, and keeps its lease meanwhile (by hand: ${byHand})`, async () => {
    const { client, log } = fake(async () => {
      while (!log.length) await sleep(5);
    });
    const handler = (task) => (void client.put("a/b", {}), byHand && task.complete());
    void client.queue("q").work(handler, { leaseMs: 3_000 });
    while (!log.includes("done")) await sleep(5);
    await client.close();
    assert.deepEqual([...new Set(log)], ["renewed", "written", "done"]);
  });
}

test("a worker that stops before its writes are sent gives the task back, and warns", async () => {
  const { client, log, signal } = fake(never);
  const working = client.queue("q").work(() => (client.put("a/b", {}).catch(() => {}), signal(true), "result"));
  while (!log.includes("done") && !log.includes("given back")) await sleep(5);
  await Promise.all([assert.rejects(client.close(), /0 not sent, 1 with an unknown outcome/), working]);
  assert.match(log.join(), /giving the task t back.*given back/);
});

test("after SIGTERM, an idle worker leaves the others their time", async () => {
  const { client, log, signal } = fake();
  const idle = client.queue("empty").work(assert.fail).then(() => client.close());
  void client.queue("q").work((_, stopped) => (signal(false), sleep(300, "result", { signal: stopped })));
  while (!log.length) await sleep(5);
  await Promise.all([client.close(), idle]);
  assert.deepEqual(log, ["done"]);
});

test("a subprocess that dies just before the worker gets SIGTERM uses up no attempt", async () => {
  const { client, log, signal } = fake();
  const working = client.queue("q").work(() => (setTimeout(signal, 100, false), Promise.reject({ signal: "SIGTERM" })));
  while (!log.length) await sleep(5);
  await Promise.all([client.close(), working]);
  assert.deepEqual(log, ["given back"]);
});

test("a write that no queue can hold is too large", async () => {
  await assert.rejects(fake().client.put("a/b", { text: "x".repeat(17 << 20) }), { code: "body-too-large" });
});

test("workers are found by an object of labels", async () => {
  const fetch = async (url) => Response.json({ items: [new URL(url).searchParams.get("labels")] });
  const found = new Client({ nodes: "http://127.0.0.1:1" }, { fetch }).workers.find({ labels: { a: "1", b: "2" } });
  assert.equal((await found.next()).value, "a=1,b=2");
});

test("a progress report has the token, and survives a lost task", async (t) => {
  const sent = [];
  const warnings = [];
  async function fetch(url, { body }) {
    if (!url.includes("/progress")) return Response.json({ token: 7, task: { id: "t" } });
    const { token } = await new Response(body).json();
    sent.push(token);
    return Response.json({ type: "urn:folkmoot:problem:not-holder" }, { status: 409 });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1", onWarning: (text) => warnings.push(text) }, { fetch });
  t.after(() => client.close());
  await (await client.queue("q").claim()).progress(1);
  assert.deepEqual([sent, warnings.length], [[7], 1]);
});
