// Tests signals, the order of reads, and the calls for schemas, batches and tasks, at a real node. Run `tsc` first.
// `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import test, { after } from "node:test";

import { Client } from "../dist/client.js";
import { Unavailable } from "../dist/errors.js";

const LIMIT = { timeout: 120_000 };
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("FOLKMOOT_")));
const flags = ["--json", "cluster", "--nodes=1", "--exit-with-parent"];
const cluster = spawn(process.env.FOLKMOOT_PROGRAM ?? "folkmoot", flags, { env, stdio: ["pipe", "pipe", "inherit"] });
const [started] = await once(createInterface({ input: cluster.stdout }), "line");
const url = JSON.parse(started).nodes[0].api;

after(async () => {
  cluster.stdin.end();
  await once(cluster, "exit");
});

/** `before` sees each request first. It can delay the request, or throw as if the node could not be reached. */
function connect(t, before = () => {}, options = {}) {
  const send = async (url, init) => (await before(url, init), fetch(url, init));
  const unsent = (_, failure) => (failure.message === "down" ? new Unavailable("down") : undefined);
  const client = new Client({ nodes: url, onWarning() {}, ...options }, { fetch: send, unsent });
  t.after(() => client.close());
  return client;
}

function gate() {
  let open;
  const opened = new Promise((resolve) => (open = resolve));
  return { open, opened };
}

async function all(items) {
  const found = [];
  for await (const item of items) found.push(item);
  return found;
}

test("a schema is checked, declared and read", LIMIT, async (t) => {
  const { schemas } = connect(t);
  const schema = { fields: { peak: { type: "max" } } };
  assert.equal((await schemas.check("gauges", schema)).needs_force, false);
  assert.equal((await schemas.get("gauges")).origin, "inferred");
  await schemas.put("gauges", schema, { force: true });
  assert.equal((await schemas.get("gauges")).fields.peak.type, "max");
  assert.ok((await all(schemas.find())).some((it) => it.collection === "gauges"));
});

test("a batch applies all its writes or none", LIMIT, async (t) => {
  const client = connect(t);
  const put = { op: "put", collection: "orders", id: "a", fields: { n: 1 } };
  const count = { op: "patch", collection: "orders", id: "total", ops: [{ field: "n", incr: 1 }] };
  await assert.rejects(client.batch([put, count]), (error) => error.code === "not-found" && error.problem.index === 1);
  assert.deepEqual(await all(client.find("orders")), []);
  await client.batch([put, { ...count, upsert: true }]);
  assert.deepEqual((await all(client.find("orders"))).map((it) => it.id), ["a", "total"]);
});

test("a wait names the failed prerequisite once, and ends after its retry", LIMIT, async (t) => {
  const warnings = [];
  const warned = gate();
  const client = connect(t, undefined, { onWarning: (text) => warned.open(warnings.push(text)) });
  const queue = client.queue("ci");
  assert.equal(await queue.push(null, { id: "compile" }), "compile");
  await assert.rejects(queue.push(null, { id: "compile" }), { code: "precondition-failed" });
  await queue.push(null, { id: "test", after: ["compile"] });
  await queue.push(null, { id: "ship", after: ["test"] });
  await (await queue.claim()).fail("a syntax error", { retry: false });
  const result = client.tasks.result("ship");
  await warned.opened;
  await client.tasks.retry("compile");
  for (let left = 3; left; left--) await (await queue.claim()).complete(left);
  assert.equal(await result, 1);
  const stalls = warnings.filter((it) => it.startsWith("still waiting"));
  assert.match(stalls.join("\n"), /^still waiting for the task ship: its prerequisite compile has failed[^\n]*$/);
});

test("a wait warns once of an unknown id, although its requests are short", LIMIT, async (t) => {
  const warnings = [];
  const warned = gate();
  const onWarning = (text) => text.startsWith("still waiting") && warned.open(warnings.push(text));
  const client = connect(t, undefined, { onWarning, timeoutMs: 4_000 });
  const result = client.tasks.result("typo");
  await warned.opened;
  const queue = client.queue("unknown");
  await queue.push(null, { id: "typo" });
  await (await queue.claim()).complete("late");
  assert.equal(await result, "late");
  assert.match(warnings.join("\n"), /^still waiting for the task typo: the node does not know it[^\n]*$/);
});

test("a read follows the writes that nobody has awaited", LIMIT, async (t) => {
  const client = connect(t);
  void client.put("drafts/a", { n: 1 });
  assert.equal((await client.get("drafts/a"))?.fields.n, 1);
  void client.update("drafts/a", (draft) => void (draft.n *= 10));
  void client.patch("drafts/a", { isLast: true });
  assert.deepEqual((await client.get("drafts/a")).fields, { n: 10, isLast: true });
  void client.batch([{ op: "put", collection: "drafts", id: "b", fields: {} }]);
  assert.equal((await all(client.find("drafts"))).length, 2);
  void client.queue("drafts").push(null, { id: "draft" });
  assert.equal((await client.tasks.get("draft")).state, "pending");
});

test("a slow write holds up only the reads that it can change", LIMIT, async (t) => {
  const slow = gate();
  const client = connect(t, (_, { method }) => method === "PUT" && slow.opened);
  const written = client.put("slow/a", {});
  assert.equal(await client.get("slow/b"), undefined);
  assert.equal(await client.get("slow/a", { consistency: "local" }), undefined);
  await client.request("GET", "/v1/cluster");
  slow.open();
  await written;
});

test("offline, a read fails behind a queued write, and an aborted write is never sent", LIMIT, async (t) => {
  let isDown = true;
  const client = connect(t, () => isDown && Promise.reject(new Error("down")), { timeoutMs: Infinity });
  const stop = new AbortController();
  const { signal } = stop;
  const aborted = [
    client.put("offline/a", {}, { signal }),
    client.update("offline/a", assert.fail, { signal }),
    client.put("offline/a", {}, { signal }),
  ];
  const kept = client.put("offline/b", {});
  await assert.rejects(client.get("offline/b"), { name: "Unavailable", message: /still queued: down/ });
  stop.abort();
  await Promise.all(aborted.map((write) => assert.rejects(write, signal.reason)));
  isDown = false;
  await kept;
  assert.deepEqual((await all(client.find("offline"))).map((it) => it.id), ["b"]);
});

test("an abort does not claim that a sent write has failed", LIMIT, async (t) => {
  const stop = new AbortController();
  const client = connect(t, (_, { method }) => method === "PUT" && stop.abort());
  await assert.rejects(client.put("late/a", {}, { signal: stop.signal }), { name: "OutcomeUnknown" });
  assert.ok(await client.get("late/a"));
});

/** Each call that talks to a node, with the options `o`. */
const CALLS = {
  "": (c, o) => ({
    get: () => c.get("a/b", o),
    find: () => c.find("a", o).next(),
    nearest: () => c.nearest("a", [1], o),
    create: () => c.create("a/b", {}, o),
    update: () => c.update("a/b", assert.fail, o),
    put: () => c.put("a/b", {}, o),
    patch: () => c.patch("a/b", {}, o),
    incr: () => c.incr("a/b", "n", 1, o),
    add: () => c.add("a/b", "s", 1, o),
    remove: () => c.remove("a/b", "s", 1, o),
    delete: () => c.delete("a/b", o),
    batch: () => c.batch([], o),
    send: () => c.send("ash", 1, o),
    request: () => c.request("GET", "/v1/cluster", o),
    write: () => c.write("POST", "/v1/batch", o),
    push: () => c.queue("q").push(1, o),
    claim: () => c.queue("q").claim(o),
    run: () => c.lock("l").run(assert.fail, o),
    acknowledge: () => c.inbox("ash").acknowledge("p", o),
  }),
  cache: (c, o) => ({
    get: () => c.cache("t").get("k", o),
    put: () => c.cache("t").put("k", 1, o),
    getOrCompute: () => c.cache("t").getOrCompute("k", assert.fail, o),
    invalidate: () => c.cache("t").invalidate({ key: "k", ...o }),
    invalidateAll: () => c.cache("t").invalidateAll(o),
  }),
};
/** The arguments before the options, of each method of each part of the client. */
const PARTS = {
  conflicts: { find: [], get: ["c"], resolve: ["c"], reopen: ["c"], undo: ["c"] },
  history: { versions: ["a/b"], diff: ["a/", "-1h", "now"], restore: ["a/", "-1h"] },
  knowledge: { add: ["fact", "x"], find: [], similar: ["fact", "x"] },
  schemas: { get: ["a"], find: [], put: ["a", {}], check: ["a", {}] },
  tasks: { get: ["t"], find: [], result: ["t"], cancel: ["t"], retry: ["t"] },
  workers: {
    ...{ get: ["w"], find: [], register: ["w", {}], update: ["w", {}], heartbeat: ["w"], publish: ["w", {}] },
    ...{ drain: ["w"], undrain: ["w"], leave: ["w"], work: ["w"], assign: [{}] },
  },
  vms: {
    ...{ get: ["v"], find: [], create: ["v", {}], stop: ["v"], start: ["v"] },
    ...{ migrate: ["v", "w"], grow: ["v", "d", 1], snapshot: ["v", "s"] },
  },
};

test("every call ends when its signal aborts, although its node hangs", LIMIT, async (t) => {
  const hang = (_, { signal }) => once(signal, "abort").then(() => Promise.reject(new Error("down")));
  const client = connect(t, hang, { timeoutMs: Infinity });
  const stop = new AbortController();
  const options = { signal: stop.signal };
  const calls = Object.entries(CALLS).flatMap(([part, of]) =>
    Object.entries(of(client, options)).map(([name, call]) => [`${part}.${name}`, call()]),
  );
  for (const [part, methods] of Object.entries(PARTS)) {
    for (const [name, before] of Object.entries(methods)) {
      const result = client[part][name](...before, options);
      calls.push([`${part}.${name}`, result.next?.() ?? result]);
    }
  }
  calls.push(["flush", client.flush(options)]);
  setImmediate(() => stop.abort());
  const outcomes = await Promise.all(calls.map(async ([name, call]) => [name, await call.catch((error) => error)]));
  assert.deepEqual(outcomes.filter(([, error]) => error !== stop.signal.reason), []);
});

test("a promise or a function is never ignored", LIMIT, async (t) => {
  const client = connect(t, assert.fail);
  const promise = Promise.resolve({ n: 1 });
  const calls = [
    () => client.put("a/b", promise),
    () => client.create("a/b", { nested: [promise] }),
    () => client.patch("a/b", promise),
    () => client.queue("q").push(promise),
    () => client.send("ash", promise),
    () => client.cache("t").put("k", promise),
    () => client.workers.register("w", promise),
  ];
  for (const call of calls) await assert.rejects(call, /a promise \(await it first\)/);
  await assert.rejects(client.patch("a/b", (it) => it), /cannot hold a function/);
  await assert.rejects(client.knowledge.add("fact", "x", promise), /as an object/);
  await assert.rejects(client.get("a/b", AbortSignal.abort()), /as an object/);
  await assert.rejects(client.cache("t").getOrCompute("k", promise), /takes a function/);
  assert.throws(() => client.lock("l", assert.fail), /lock\(name\).run\(handler/);
  assert.throws(() => client.lock("l", { waitMs: 1 }), /takes only a name/);
  assert.throws(() => client.vms.hold("v", assert.fail), /takes only a name/);
  assert.throws(() => client.queue("q", assert.fail), /takes only a name/);
});

test("a search of the knowledge passes on the warning that it lacks vectors", LIMIT, async (t) => {
  const warning = "2 statements have no vector yet";
  const warnings = [];
  const answer = async () => Response.json({ items: [], next: null, warning });
  const client = new Client({ nodes: url, onWarning: (it) => warnings.push(it) }, { fetch: answer, unsent() {} });
  t.after(() => client.close());
  for await (const item of client.knowledge.find({ text: "tea" })) assert.fail(item);
  assert.deepEqual(warnings, [warning]);
});
