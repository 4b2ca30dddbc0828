// Tests the leases of locks and tasks while the wall clock steps. A suspend looks like a forward step. Run `tsc` first.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import test from "node:test";

import { Client } from "../dist/client.js";
import { now } from "../dist/clock.js";
import { LockLost } from "../dist/errors.js";

const [leaseMs, HOUR_MS, LIMIT] = [600_000, 3_600_000, { timeout: 5_000 }];

/** Returns a function that moves only the wall clock. */
function wallClock(t) {
  const real = Date.now;
  let offsetMs = 0;
  t.mock.method(Date, "now", () => real() + offsetMs);
  return (ms) => void (offsetMs += ms);
}

/** A node with a lock and a task. `onRequest` gets the method and the headers. If it returns true, the node hangs. */
function fake(t, onRequest, cancel = false, timeoutMs = undefined) {
  async function fetch(_url, { method, headers, signal }) {
    if (await onRequest(method, headers)) throw signal.aborted || (await once(signal, "abort"));
    return Response.json({ token: 7, task: { id: "t" }, expires_in_ms: leaseMs, cancel });
  }
  const options = { nodes: "http://127.0.0.1:1", timeoutMs, onWarning() {} };
  const client = new Client(options, { fetch, unsent: () => undefined });
  t.after(() => client.close());
  return client;
}

/** Lets a share of the lease pass, and waits for the request that renews it. */
function nextRenewal(step, node, share = 1 / 2) {
  step(leaseMs * share);
  return once(node, "PUT");
}

/** Runs `handler` for one task. */
function workOnce(client, handler) {
  const stop = new AbortController();
  const handle = (task, signal) => handler(task, signal).finally(() => stop.abort());
  return client.queue("q").work(handle, { leaseMs, signal: stop.signal });
}

const HOLDERS = {
  lock: (client, handler) => assert.rejects(client.lock("l").run(handler, { leaseMs }), LockLost),
  task: workOnce,
};

for (const [kind, hold] of Object.entries(HOLDERS)) {
  test(`a suspend during a renewal stops the handler of a ${kind}`, LIMIT, async (t) => {
    const step = wallClock(t);
    let [isStarted, renewals] = [false, 0];
    const client = fake(t, (method) => {
      if (!isStarted || method !== "PUT") return false;
      renewals++;
      step(HOUR_MS);
      return true;
    });
    await hold(client, (_, signal) => {
      isStarted = true;
      // A short suspend only makes the renewal due.
      step(leaseMs / 2);
      return once(signal, "abort");
    });
    assert.equal(renewals, 1);
  });

  test(`the handler of a ${kind} stops early, and a late renewal protects its cleanup`, LIMIT, async (t) => {
    const [step, node] = [wallClock(t), new EventEmitter()];
    let [answer, isClean] = [undefined, false];
    const client = fake(t, async (method) => void (node.emit(method) && (await answer)));
    await hold(client, async (_, signal) => {
      answer = once(signal, "abort");
      await nextRenewal(step, node);
      step(leaseMs * 0.31);
      await answer;
      await nextRenewal(step, node, 0.1);
      isClean = true;
    });
    assert.ok(isClean);
  });
}

const STOPPABLE = {
  lock: (client, handler, signal) => client.lock("l").run(handler, { leaseMs, signal }),
  task: (client, handler, signal) => client.queue("q").work(handler, { leaseMs, signal }),
};

for (const [kind, hold] of Object.entries(STOPPABLE)) {
  test(`a stopped holder renews its ${kind} during the cleanup`, LIMIT, async (t) => {
    const [step, node, stop] = [wallClock(t), new EventEmitter(), new AbortController()];
    let isClean = false;
    async function handle(_, signal) {
      stop.abort();
      await nextRenewal(step, node);
      isClean = signal.aborted;
    }
    await hold(fake(t, (method) => void node.emit(method)), handle, stop.signal);
    assert.ok(isClean);
  });
}

test("a cancelled task is renewed during the cleanup, and then given back", LIMIT, async (t) => {
  const [step, node, stop, sent] = [wallClock(t), new EventEmitter(), new AbortController(), []];
  node.on("DELETE", () => stop.abort());
  async function handle(_, signal) {
    step(leaseMs / 2);
    await once(signal, "abort");
    await nextRenewal(step, node);
  }
  await STOPPABLE.task(fake(t, (method) => void (sent.push(method), node.emit(method)), true), handle, stop.signal);
  assert.deepEqual(sent, ["POST", "PUT", "PUT", "DELETE"]);
});

test("a worker stops while no node takes its report", LIMIT, async (t) => {
  const step = wallClock(t);
  const handlers = {
    complete: () => 1,
    "bad result": () => NaN,
    fail: assert.fail,
    cancel: (_, signal) => (step(leaseMs / 2), once(signal, "abort")),
  };
  for (const [name, handler] of Object.entries(handlers)) {
    const stop = new AbortController();
    let requests = 0;
    // The provisional repeat of the report follows at once, unless the worker's time is up first.
    const hangsAtReport = (method, headers) =>
      method !== "PUT" && ("folkmoot-provisional" in headers || (++requests > 1 && (stop.abort(), true)));
    await STOPPABLE.task(fake(t, hangsAtReport, name === "cancel", 100), handler, stop.signal);
    assert.equal(requests, 2, name);
  }
});

test("a failure is reported with its start and its end, and without half of a surrogate pair", async () => {
  let sent;
  async function fetch(_url, { body }) {
    sent = await new Response(body).json();
    return Response.json({ token: 7, task: { id: "t" } });
  }
  const queue = new Client({ nodes: "http://127.0.0.1:1" }, { fetch }).queue("q");
  await (await queue.claim()).fail("😀😀".slice(0, 3));
  assert.equal(sent.error, "😀\uFFFD");
  await (await queue.claim()).fail(`start${"😀".repeat(5_000)}end`);
  assert.match(sent.error, /^start😀.* … .*😀end$/u);
  assert.ok(Buffer.byteLength(sent.error) <= 4_096);
});

test("a worker renews a late claim before it starts", LIMIT, async (t) => {
  const step = wallClock(t);
  for (const [claimMs, expected] of [[0, ["POST"]], [HOUR_MS, ["POST", "PUT"]]]) {
    const sent = [];
    const client = fake(t, (method) => void (sent.push(method) === 1 && step(claimMs)));
    let before;
    await workOnce(client, async () => void (before = [...sent]));
    assert.deepEqual(before, expected);
  }
});

test("a backward step neither extends a lease nor hides a later suspend", (t) => {
  const [step, start] = [wallClock(t), now()];
  step(-2 * HOUR_MS);
  assert.ok(now() >= start);
  step(HOUR_MS);
  assert.equal(Math.round((now() - start) / 60_000), 60);
});
