// The adapter of the TypeScript client. driver.py describes the protocol.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import * as fm from "folkmoot-client";

const ERRORS = {
  Refused: "refused",
  Unavailable: "unavailable",
  Behind: "session-behind",
  Untrusted: "untrusted",
  OutcomeUnknown: "outcome-unknown",
  QueueFull: "queue-full",
  TaskFailed: "task-failed",
  LockLost: "lock-lost",
};
const say = (n, message) => console.log(JSON.stringify({ n, ...message }));
const dot = (receipt) => receipt.dot;
const stop = new AbortController();
let client;
let reportWarning = () => {};

async function cancelled(ms, take) {
  const signal = AbortSignal.timeout(Math.round(ms));
  return take(signal).then(
    () => "got",
    (error) => (error === signal.reason ? "cancelled" : Promise.reject(error)),
  );
}

/** Reads a number, and queues the write of the next one. */
async function count(id) {
  const { fields } = await client.get(`turns/${id}`);
  void client.put(`turns/${id}`, { n: fields.n + 1 });
}

function open({ nodes, token, ca_file, queue_max, failover_wait_ms, stale_reads, timeout_ms, first_ms, max_ms }) {
  const backoff = { firstMs: first_ms, maxMs: max_ms };
  const times = { failoverWaitMs: failover_wait_ms, staleReads: stale_reads, timeoutMs: timeout_ms, backoff };
  const onWarning = (text) => reportWarning(text);
  return new fm.Client({ nodes, token, caFile: ca_file, queueMax: queue_max, onWarning, ...times });
}

const verbs = {
  open: (options) => void (client = open(options)),
  put: ({ name, fields, priority }) => client.put(name, fields, { priority }).then(dot),
  create: ({ name, fields }) => client.create(name, fields).then(dot),
  update: ({ name, field }) => client.update(name, (fields) => fields[field]++),
  patch: ({ name, patch, upsert, if_match, durability }) =>
    client.patch(name, patch, { upsert, ifMatch: if_match, durability }).then(dot),
  count: ({ name }) =>
    client.lock(name).run((_token, _signal, grant) => count(name).then(() => grant.writesMayBeMissing)),
  count_elsewhere({ name, options }) {
    const other = open(options);
    async function handle() {
      const { fields } = await other.get(`turns/${name}`);
      await other.put(`turns/${name}`, { n: fields.n + 1 });
    }
    const counted = client.lock(name).run(handle);
    return counted.finally(() => other.close());
  },
  stall({ n, name }) {
    const holder = client;
    async function handle(token) {
      const { fields } = await holder.get(`turns/${name}`);
      say(n, { event: "read", token });
      while (!(await holder.get(`turns/go-${name}`))) await sleep(20);
      await holder.put(`turns/${name}`, { n: fields.n + 1 });
    }
    return holder.lock(name).run(handle, { leaseMs: 3_600_000 });
  },
  delete: ({ name }) => client.delete(name).then(dot),
  get: ({ name, at, consistency }) => client.get(name, { at, consistency }),
  write: ({ method, path, body }) => client.write(method, path, { body }),
  request: ({ method, path }) => client.request(method, path),
  reset_session: () => client.resetSession(),
  queued: () => client.queued,
  flush: () => client.flush(),
  close: () => client.close(),
  async find({ collection, where }) {
    const ids = [];
    for await (const { id } of client.find(collection, { where })) ids.push(id);
    return ids;
  },
  async list({ collection, prefix }) {
    const state = {};
    for await (const { id, fields } of client.find(collection, { prefix })) state[id] = fields;
    return state;
  },
  async first_state({ prefix }) {
    const state = {};
    for await (const { event, id, document } of client.subscribe(prefix)) {
      if (event === "synced") return state;
      if (event === "leave") delete state[id];
      else state[id] = document.fields;
    }
  },
  report_warnings({ n }) {
    reportWarning = (text) => say(n, { event: "warning", text });
  },
  async subscribe({ n, prefix, where, marks }) {
    for await (const { event, id, document } of client.subscribe(prefix, { where, marks })) {
      say(n, { event, id, fields: document?.fields });
    }
  },
  send: ({ to, body, sender, priority }) => client.send(to, body, { from: sender, priority }),
  acknowledge: ({ name, position }) => client.inbox(name).acknowledge(position),
  async receive({ n, name, groups, since }) {
    for await (const item of client.inbox(name, { groups }).subscribe({ since })) say(n, item);
  },
  async call({ part, method, arguments: given, options }) {
    const result = client[part][method](...given, ...(Object.keys(options).length ? [options] : []));
    if (result instanceof Promise) return result;
    const items = [];
    for await (const item of result) items.push(item);
    return items;
  },
  push: ({ queue, payload, after }) => client.queue(queue).push(payload, { maxAttempts: 2, backoffMs: 1, after }),
  work({ n, queue, lease_ms }) {
    async function handle(task, signal) {
      await task.progress(task.attempt);
      if (task.payload === "raise") throw new Error("raised");
      if (task.payload === "hang") {
        if (!signal.aborted) await once(signal, "abort");
        say(n, { event: "stopped" });
        return;
      }
      if (task.payload === "count") await count(queue);
      if (task.payload === "slow") await sleep(1_000);
      if (Object.keys(task.results).length) return task.results;
      return task.payload === "large" ? "x".repeat(2 << 20) : "returned";
    }
    return client.queue(queue).work(handle, { leaseMs: lease_ms, signal: stop.signal });
  },
  stop: () => stop.abort(),
  lock: ({ name, lease_ms: leaseMs, cancel_after_ms }) =>
    cancelled(cancel_after_ms, (signal) => client.lock(name).run(() => {}, { leaseMs, signal })),
  claim: ({ name, lease_ms: leaseMs, cancel_after_ms }) =>
    cancelled(cancel_after_ms, async (signal) => (await client.queue(name).claim({ leaseMs, signal })).giveBack()),
  result: ({ id }) => client.tasks.result(id),
  cancel: ({ id }) => client.tasks.cancel(id),
  run_vm({ n, name, lease_ms: leaseMs }) {
    const run = (token, signal) => (say(n, { event: "started", token }), once(signal, "abort"));
    return client.vms.hold(name).run(run, { leaseMs });
  },
};

async function answer(command) {
  try {
    say(command.n, { ok: (await verbs[command.do](command)) ?? null });
  } catch (error) {
    say(command.n, { error: ERRORS[error.name] ?? error.stack, code: error.code, detail: error.message });
  }
}

// Only JavaScript can misplace an option without an error of the language. So the shared script cannot check this.
assert.throws(() => new fm.Client("http://127.0.0.1:1"), /as an object/);
assert.throws(() => new fm.Client().subscribe("vms", 'host == "ash"'), /as an object/);
assert.throws(() => new fm.Client().subscribe("vms", { filter: "true" }), /unknown option `filter`/);
assert.throws(() => new fm.Client().inbox("ash", { group: "a" }), /unknown option `group`/);
await assert.rejects(new fm.Client().send("ash", 1, { ttl: 1 }), /unknown option `ttl`/);
const unused = new fm.Client().queue("unused");
await assert.rejects(unused.push(1, { max_attempts: 1 }), /unknown option `max_attempts`/);
await assert.rejects(unused.claim({ wait: 1 }), /unknown option `wait`/);
await assert.rejects(unused.work(() => {}, { lease: 1 }), /unknown option `lease`/);

for await (const line of createInterface({ input: process.stdin })) {
  void answer(Object.fromEntries(Object.entries(JSON.parse(line)).filter(([, value]) => value !== null)));
}
process.exit();
