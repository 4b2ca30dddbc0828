// Tests the leases of locks and tasks while the wall clock steps. A suspend looks like a forward step. Run `tsc` first.

import assert from "node:assert/strict";
import { once } from "node:events";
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

/** A node with a lock and a task. `onRequest` gets the method, and returns true if the node must hang. */
function fake(t, onRequest) {
  async function fetch(_url, { method, signal }) {
    if (onRequest(method)) throw await once(signal, "abort");
    return Response.json({ token: 7, task: { id: "t" }, expires_in_ms: leaseMs, cancel: false });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1", onWarning() {} }, { fetch, unsent: () => undefined });
  t.after(() => client.close());
  return client;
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
}

test("a worker renews a late claim before it starts", LIMIT, async (t) => {
  const step = wallClock(t);
  for (const [claimMs, expected] of [[0, ["POST"]], [HOUR_MS, ["POST", "PUT"]]]) {
    const sent = [];
    const client = fake(t, (method) => void (sent.push(method) === 1 && step(claimMs)));
    await workOnce(client, async () => {});
    assert.deepEqual(sent, expected);
  }
});

test("a backward step neither extends a lease nor hides a later suspend", (t) => {
  const [step, start] = [wallClock(t), now()];
  step(-2 * HOUR_MS);
  assert.ok(now() >= start);
  step(HOUR_MS);
  assert.equal(Math.round((now() - start) / 60_000), 60);
});
