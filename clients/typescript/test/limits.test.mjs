// Tests that calls end in time, fail with clear errors, and free their connections. Run `tsc` first.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { getEventListeners, once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";

import { Client as Portable } from "../dist/client.js";
import { Client, FolkmootError, Unavailable } from "../dist/node.js";

const LIMIT = { timeout: 30_000 };
const never = () => new Promise(() => {});

/** `answer` gets each request with its body. It returns an object, or the text of a web page. */
async function fake(t, answer, options = {}) {
  const server = createServer(async (request, response) => {
    const body = await answer(request, await json(request).catch(() => {}));
    const isPage = typeof body === "string";
    response.setHeader("content-type", isPage ? "text/html" : "application/json").end(JSON.stringify(body));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const client = new Client({ nodes: `http://127.0.0.1:${server.address().port}`, onWarning() {}, ...options });
  t.after(() => (server.close().closeAllConnections(), client.close()));
  return { client, server };
}

test("many waits for results share their requests, and end one by one", LIMIT, async (t) => {
  const long = [];
  const { client } = await fake(t, (_, { ids, wait_ms }) => {
    if (wait_ms > 1_000) return long.push(ids.length), never();
    const items = ids.includes("done") ? [{ id: "done", state: "done", result: 7 }] : [];
    return { items, refused: ids.includes("hidden") ? { hidden: { status: 403, type: "forbidden" } } : {} };
  });
  const waits = Promise.allSettled(Array.from({ length: 1_500 }, (_, n) => client.tasks.result(`t${n}`)));
  while (long.length < 2) await sleep(100);
  assert.deepEqual(long.sort(), [1_000, 500]);
  assert.equal(await client.tasks.result("done"), 7);
  await assert.rejects(client.tasks.result("hidden"), { code: "forbidden" });
  await assert.rejects(client.tasks.result("t1", { signal: AbortSignal.timeout(10) }), { name: "TimeoutError" });
  await client.close();
  assert.ok((await waits).every(({ reason }) => reason instanceof Unavailable));
});

test("each wait ends at a frozen node", LIMIT, async (t) => {
  const [{ client }, options] = [await fake(t, never), { waitMs: 50 }];
  const calls = [
    client.lock("l").run(assert.fail, options),
    client.vms.hold("v").run(assert.fail, options),
    client.queue("q").claim(options),
    client.cache("c").getOrCompute("k", assert.fail, options),
  ];
  await Promise.all(calls.map((call) => assert.rejects(call, { name: "Unavailable", message: /waitMs/ })));
});

test("a claim that runs out of time says why", LIMIT, async (t) => {
  const problem = { type: "urn:folkmoot:problem:no-quorum", detail: "1 of 3 voters" };
  const fetch = async () => Response.json(problem, { status: 503 });
  const client = new Portable({ nodes: "http://127.0.0.1:1", onWarning() {} }, { fetch });
  t.after(() => client.close());
  await assert.rejects(client.queue("q").claim({ waitMs: 1 }), /no-quorum: 1 of 3 voters/);
});

test("a flood of reads opens a bounded number of connections, and holds up no release", LIMIT, async (t) => {
  let answer;
  const answered = new Promise((resolve) => (answer = resolve));
  const { client, server } = await fake(t, ({ url }) => (url.startsWith("/v1/docs/") ? answered : { token: 7 }));
  // Otherwise a pause of this process would end idle connections, and their successors would count too.
  server.keepAliveTimeout = 10 * LIMIT.timeout;
  const connections = new Set();
  server.on("connection", (socket) => connections.add(socket));
  const ofLock = new Set();
  server.on("request", ({ url, socket }) => url.startsWith("/v1/locks/") && ofLock.add(socket));
  const reads = Array.from({ length: 1_000 }, (_, n) => client.get(`a/${n}`));
  await client.lock("l").run(() => {});
  answer({ fields: {} });
  await Promise.all(reads);
  assert.equal(connections.size - ofLock.size, 64);
});

test("calls that share a signal put one listener on it, and leave none", LIMIT, async (t) => {
  const { client } = await fake(t, never);
  const stop = new AbortController();
  const { signal } = stop;
  const calls = Array.from({ length: 100 }, (_, n) => [
    client.get(`a/${n}`, { signal }),
    client.put(`b/${n}`, {}, { signal }),
    client.tasks.result(`t${n}`, { signal }),
  ]).flat();
  const outcomes = Promise.allSettled(calls);
  await sleep(0);
  assert.equal(getEventListeners(signal, "abort").length, 1);
  stop.abort();
  assert.ok((await outcomes).every(({ reason }) => reason === signal.reason));
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

test("a subscription beyond the limit fails, until another one has ended", LIMIT, async (t) => {
  let opened = 0;
  function socket() {
    opened++;
    const fake = { send() {}, close() {} };
    const frames = ['{"type":"hello"}', '{"type":"event"}'];
    queueMicrotask(() => frames.forEach((data) => fake.onmessage({ data })));
    return fake;
  }
  const client = new Portable({ nodes: "http://127.0.0.1:1" }, { socket });
  t.after(() => client.close());
  const subscribe = (signal) => client.events({ kind: "alerts", signal });
  const stop = new AbortController();
  const open = [subscribe(stop.signal), ...Array.from({ length: 999 }, () => subscribe())];
  await Promise.all(open.map((events) => events.next()));
  const full = { name: "Unavailable", message: /1000 subscriptions are open/ };
  await assert.rejects(client.subscribe("a").next(), full);
  await assert.rejects(client.inbox("ash").subscribe().next(), full);
  assert.equal(opened, 1_000);

  stop.abort();
  await open.pop().return();
  open.push(subscribe(), subscribe());
  for (const events of open.slice(-2)) assert.equal((await events.next()).done, false);
  await assert.rejects(subscribe().next(), full);
  await Promise.all(open.map((events) => events.return()));
});

test("idle workers beyond the limit still get their tasks", LIMIT, async (t) => {
  let waiting = 0;
  const { client } = await fake(t, ({ url }, { wait_ms } = {}) => {
    if (url.includes("/last/")) return { token: 7, task: { id: "t" } };
    return wait_ms ? (waiting++, never()) : { task: null };
  });
  for (let n = 0; n < 150; n++) client.queue("idle").claim().catch(() => {});
  assert.equal((await client.queue("last").claim()).id, "t");
  assert.ok(waiting <= 128, `${waiting} requests wait`);
});

test("a read that has used up its timeout is not sent again", LIMIT, async (t) => {
  let count = 0;
  const { client } = await fake(t, () => (count++, never()), { timeoutMs: 300 });
  await assert.rejects(client.get("a/b"), Unavailable);
  assert.ok(count <= 1);
});

test("a lock does not wait for itself", LIMIT, async (t) => {
  const { client } = await fake(t, () => ({ token: 7 }), { timeoutMs: Infinity });
  const under = (name, handler) => client.lock(name).run(handler);
  await assert.rejects(under("a", () => under("b", () => under("a", assert.fail))), /wait for itself/);
  const released = new EventTarget();
  const [later] = await under("a", () => [once(released, "now").then(() => under("a", (token) => token))]);
  released.dispatchEvent(new Event("now"));
  assert.equal(await later, 7);
});

test("wrong arguments and wrong answers get clear errors", LIMIT, async (t) => {
  const { client } = await fake(t, () => "Please log in");
  await assert.rejects(client.get("a/b"), FolkmootError);
  await assert.rejects(client.lock("l").run(assert.fail, { leaseMs: "30s" }), /`leaseMs` must be a number of milli/);
  await assert.rejects(client.queue("q").claim({ waitMs: NaN }), /`waitMs` must be/);
  await assert.rejects(client.lock("l").run({ waitMs: 1 }), /must be a function/);
  await assert.rejects(client.tasks.result("t", { signal: new AbortController() }), /`signal` must be/);
  await assert.rejects(client.tasks.result(Promise.resolve("t")), /a name must be a string/);
  await assert.rejects(client.get(7), /collection\/id/);
  assert.throws(() => new Client({ backoff: { maxMs: "2s" } }), /`maxMs` must be/);
});

async function subscribed(t) {
  const { client, server } = await fake(t, never);
  return { client, socket: await greet(t, server, client.events({ kind: "alerts" }).next()) };
}

/** Sends two frames on the next WebSocket, and then freezes. */
async function greet(t, server, first) {
  const [{ headers }, socket] = await once(server, "upgrade");
  t.after(() => socket.destroy());
  const hash = createHash("sha1").update(`${headers["sec-websocket-key"]}258EAFA5-E914-47DA-95CA-C5AB0DC85B11`);
  socket.write("HTTP/1.1 101 OK\r\nupgrade: websocket\r\nconnection: upgrade\r\n");
  socket.write(`sec-websocket-accept: ${hash.digest("base64")}\r\n\r\n`);
  socket.write('\x81\x10{"type":"hello"}\x81\x10{"type":"event"}', "latin1");
  await Promise.all([first, once(socket, "data")]);
  return socket;
}

test("a dropped subscription closes its WebSocket", LIMIT, async (t) => {
  const { socket } = await subscribed(t);
  setFlagsFromString("--expose-gc");
  const collecting = setInterval(runInNewContext("gc"), 50);
  t.after(() => clearInterval(collecting));
  assert.equal((await once(socket, "data"))[0][0], 0x88);
});

test("a closed client keeps no WebSocket to a frozen node", LIMIT, async (t) => {
  const { client, socket } = await subscribed(t);
  await Promise.all([once(socket.resume(), "end"), client.close()]);
});

test("a subscription leaves a frozen node", LIMIT, async (t) => {
  const [ash, oak] = [await fake(t, never), await fake(t, () => ({}))];
  const nodes = [ash, oak].map(({ server }) => `http://127.0.0.1:${server.address().port}`);
  const client = new Client({ nodes, timeoutMs: Infinity, onWarning() {} });
  t.after(() => client.close());
  const events = client.events({ kind: "alerts" });
  await greet(t, ash.server, events.next());
  await greet(t, oak.server, events.next());
});
