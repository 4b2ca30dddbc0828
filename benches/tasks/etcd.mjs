// Locks and a queue on etcd, through gRPC, with one connection to each member.
//
// A task waits as `QUEUE/todo/ID`. A worker claims it by creating `QUEUE/claim/ID` with its lease, so the task is free
// again if the worker dies. If the claim still exists at the end, the worker replaces both keys with `QUEUE/done/ID`.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

import { sumCounters, untilCount } from "./servers.mjs";

/** A lease outlasts the run, so nobody renews it. */
const LEASE_S = 3_600;
const COUNTERS = { syncs: "etcd_disk_wal_fsync_duration_seconds_count" };

function member(address) {
  const definition = loadSync(fileURLToPath(new URL("etcd-lock.proto", import.meta.url)), { longs: String });
  const { etcdserverpb, v3lockpb } = grpc.loadPackageDefinition(definition);
  const methods = {};
  for (const Service of [etcdserverpb.KV, etcdserverpb.Lease, v3lockpb.Lock]) {
    const stub = new Service(address, grpc.credentials.createInsecure(), { "grpc.enable_http_proxy": 0 });
    for (const method of Object.keys(Service.service)) methods[method] = promisify(stub[method]).bind(stub);
  }
  return methods;
}

const newLease = async (etcd) => (await etcd.LeaseGrant({ ttl: LEASE_S })).id;

/** @returns {Promise<import("./workloads.mjs").System>} */
export async function connect({ addresses, combines }) {
  const members = addresses.map(member);
  // The workers at a member share a lease, as those of one process would.
  const leases = await Promise.all(members.map(newLease));
  const { version } = createRequire(import.meta.url)("@grpc/grpc-js/package.json");
  return {
    library: `grpc-js ${version}`,
    queue: (name) => new Queue(members, leases, name, combines),
    contender: (node) => contender(members[node]),
    counters: () => sumCounters(addresses, COUNTERS),
  };
}

async function contender(etcd) {
  // The lease identifies the holder, so each contender needs its own.
  const lease = await newLease(etcd);
  return async (name, handler) => {
    const { key, header } = await etcd.Lock({ name, lease });
    await handler(Number(header.revision));
    await etcd.Unlock({ key });
  };
}

class Queue {
  #pushed = 0;

  /** If it `combines`, a worker completes a task and claims the next one in a single transaction. */
  constructor(members, leases, name, combines) {
    Object.assign(this, { members, leases, name, combines });
  }

  push(payload) {
    const id = String(this.#pushed++).padStart(9, "0");
    return this.members[0].Put({ key: this.#key("todo", id), value: JSON.stringify(payload) });
  }

  async untilWaiting(count) {
    const range = { ...this.#all("todo"), countOnly: true, serializable: true };
    for (const etcd of this.members) {
      await untilCount("tasks wait", count, async () => Number((await etcd.Range(range)).count ?? 0));
    }
  }

  /** All workers take their ids from one list, so no claim is ever lost. Workers on several hosts would do worse. */
  async work({ nodes, clients, concurrency }, handler) {
    const { entries } = await this.members[0].Range({ ...this.#all("todo"), keysOnly: true, serializable: true });
    const ids = entries.map(({ key }) => key.split("/").at(-1)).reverse();
    const serve = (_, n) => this.#serve(this.members[n % nodes], this.leases[n % nodes], ids, handler);
    await Promise.all(Array.from({ length: clients * concurrency }, serve));
    return async () => {};
  }

  async results() {
    return (await this.members[0].Range(this.#all("done"))).entries.map(({ value }) => JSON.parse(value));
  }

  async #serve(etcd, lease, ids, handler) {
    // The completion that waits for the next claim.
    let completion;
    for (let id; (id = ids.pop()); ) {
      const claim = this.#claim(id, lease);
      const outcome = await transact(etcd, completion ? followedBy(completion, claim) : claim);
      const claimed = completion ? outcome.answers.at(-1).outcome : outcome;
      assert(claimed.succeeded, "no other worker may have the task");
      const payload = JSON.parse(claimed.answers[1].found.entries[0].value);
      completion = this.#completion(id, outcome.header.revision, handler(payload));
      if (!this.combines || !ids.length) {
        await transact(etcd, completion);
        completion = undefined;
      }
    }
  }

  #claim(id, lease) {
    const [todo, claim] = [this.#key("todo", id), this.#key("claim", id)];
    return {
      compare: [created(claim, "EQUAL", 0), created(todo, "GREATER", 0)],
      success: [{ put: { key: claim, value: "worker", lease } }, { range: { key: todo } }],
    };
  }

  #completion(id, revision, result) {
    const [todo, claim, done] = ["todo", "claim", "done"].map((state) => this.#key(state, id));
    const put = { key: done, value: JSON.stringify(result) };
    return {
      compare: [created(claim, "EQUAL", revision)],
      success: [{ delete: { key: todo } }, { delete: { key: claim } }, { put }],
    };
  }

  #key(state, id) {
    return `${this.name}/${state}/${id}`;
  }

  /** "0" is the character after "/". */
  #all(state) {
    return { key: `${this.name}/${state}/`, rangeEnd: `${this.name}/${state}0` };
  }
}

const created = (key, result, createRevision) => ({ target: "CREATE", key, result, createRevision });
const followedBy = (first, txn) => ({ ...first, success: [...first.success, { txn }] });

async function transact(etcd, txn) {
  const outcome = await etcd.Txn(txn);
  assert(outcome.succeeded, "the conditions of each transaction must hold");
  return outcome;
}
