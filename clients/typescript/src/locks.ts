// Runs a function under a lock.

import { LockLost, Refused, temporary } from "./errors.js";
import { DECISION_MS, Lease, RELEASE_MS_MAX } from "./leases.js";
import { type Nodes, request, segment } from "./nodes.js";
import { checkOptions } from "./options.js";
import { scope } from "./retry.js";

/** The longest time that a node waits for a lock. */
const WAIT_MS_MAX = 30_000;

export interface LockOptions {
  /** The name that other users see. The default is random. */
  holder?: string;
  /** The default is 30 s. */
  leaseMs?: number;
  /** The time to wait while somebody else has the lock. By default, there is no limit. */
  waitMs?: number;
  /** Ends the wait for the lock: `run` throws the signal's reason. If the handler runs, aborts its signal. */
  signal?: AbortSignal;
}

/** `token` is the fencing token. `signal` aborts if the lease is lost. Its reason is then a `LockLost`. */
export type LockHandler<T> = (token: number, signal: AbortSignal) => T | Promise<T>;

/** A lock of the cluster. `Client.lock` returns one. */
export class Lock {
  #nodes: Nodes;
  #name: string;
  #path: string;

  constructor(nodes: Nodes, name: string) {
    this.#nodes = nodes;
    this.#name = name;
    this.#path = `/v1/locks/${segment(name)}`;
  }

  /**
   * Acquires the lock, calls `handler`, and releases the lock. Returns the result of the handler.
   * Throws `Refused` with the code `held` if somebody else still has the lock after `waitMs`.
   * If no node has decided by then, it throws the last error.
   * Throws `LockLost` after the handler has ended, if the client could not renew the lease.
   */
  async run<T>(handler: LockHandler<T>, options: LockOptions = {}): Promise<T> {
    checkOptions("run", options, ["holder", "leaseMs", "waitMs", "signal"]);
    const { holder = `client-${randomHex(4)}`, leaseMs = 30_000, waitMs = Infinity, signal } = options;
    const token = await this.#acquire(holder, leaseMs, waitMs, signal);
    const lost = (reason: string) => new LockLost(`lost the lock ${this.#name}: ${reason}`);
    const lease = new Lease(this.#nodes, this.#path, token, leaseMs, lost);
    try {
      // Only a task can be cancelled, so there is an outcome.
      const outcome = (await lease.guard((stop) => handler(token, stop), signal))!;
      if (outcome.status === "rejected") throw outcome.reason;
      if (lease.untilMs(1) < 0) throw lost("the lease ended before the handler. Did it block the event loop?");
      return outcome.value;
    } finally {
      await this.#release(lease);
    }
  }

  async #acquire(holder: string, leaseMs: number, waitMs: number, signal?: AbortSignal): Promise<number> {
    // With the request id, a repeat at any node keeps the place in the queue, or gets the same grant.
    const body = { holder, lease_ms: leaseMs, request: randomHex(16) };
    const [deadline, nodes] = [performance.now() + waitMs, this.#nodes];
    const untilDeadlineMs = () => Math.max(deadline - performance.now(), 0);
    const life = scope([nodes.closing.signal, signal]);
    let [node, retry, lateFailures] = [nodes.current, nodes.retry(life.signal), 0];
    try {
      for (;;) {
        signal?.throwIfAborted();
        const leftMs = untilDeadlineMs();
        const turnMs = Math.round(Math.min(leftMs, WAIT_MS_MAX));
        const call = request("POST", this.#path, { body: { ...body, wait_ms: turnMs } });
        const timeoutMs = turnMs + Math.min(nodes.timeoutMs, DECISION_MS);
        try {
          return (await nodes.send(node, call, undefined, timeoutMs, signal)).body.token;
        } catch (error) {
          signal?.throwIfAborted();
          if (error instanceof Refused && error.code === "held" && leftMs > WAIT_MS_MAX) {
            retry = nodes.retry(life.signal);
            continue;
          }
          const failure = temporary(error);
          // After the deadline, each node gets one more attempt. The first may fail on a broken connection.
          if (nodes.isClosed || (leftMs === 0 && ++lateFailures > nodes.urls.length)) throw failure;
          node = nodes.leave(node);
          await retry.after(failure, untilDeadlineMs());
        }
      }
    } finally {
      life.abort();
    }
  }

  async #release(lease: Lease): Promise<void> {
    await lease.call("DELETE", Math.min(lease.untilMs(1), RELEASE_MS_MAX)).catch((error) => {
      // A repeat gets `not-holder` if the first attempt succeeded and the lock has a new holder.
      if (error instanceof Refused && error.code === "not-holder") return;
      this.#nodes.warn(`could not release the lock ${this.#name}: it is free when its lease has ended`);
    });
  }
}

function randomHex(bytes: number): string {
  const random = crypto.getRandomValues(new Uint8Array(bytes));
  return Array.from(random, (byte) => byte.toString(16).padStart(2, "0")).join("");
}
