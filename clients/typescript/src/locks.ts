// Runs a function under a lock.

import { now, sleepUntil } from "./clock.js";
import { FolkmootError, LockLost, Refused, temporary } from "./errors.js";
import { type Nodes, request, segment } from "./nodes.js";
import { checkOptions } from "./options.js";
import { scope } from "./retry.js";

/** The longest time that a node waits for a lock. */
const WAIT_MS_MAX = 30_000;
/** The longest time that the client tries to release a lock. The end of the lease also frees the lock. */
const RELEASE_MS_MAX = 5_000;
/** The time limit of one decision. A node waits 5 s for the voters, and then answers with an error. */
const DECISION_MS = 6_000;
/** The handler must stop when this share of the lease has passed. It can clean up in the remaining time. */
const STOP = 4 / 5;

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
    const lease = new Lease(this.#nodes, this.#name, this.#path, token, leaseMs);
    try {
      // The client does not know how long the grant was in transit. A renewal gives the lease a known start.
      await lease.renew();
      return await lease.guard(handler, signal);
    } finally {
      await lease.release();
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
}

class Lease {
  private start = now();

  constructor(
    private nodes: Nodes,
    private name: string,
    private path: string,
    private token: number,
    private lengthMs: number,
  ) {}

  async guard<T>(handler: LockHandler<T>, signal?: AbortSignal): Promise<T> {
    signal?.throwIfAborted();
    // The renewals continue until the handler has ended, even after `signal` aborts.
    const [work, renewals] = [scope([signal, this.nodes.closing.signal]), new AbortController()];
    let lost: unknown;
    const keeping = Promise.all([this.keep(renewals.signal), this.watch(renewals.signal)]).catch((error) => {
      if (!renewals.signal.aborted) lost = error;
      work.abort(lost);
    });
    const [result] = await Promise.allSettled([(async () => handler(this.token, work.signal))()]);
    const isLate = this.untilMs(1) < 0;
    renewals.abort();
    work.abort();
    await keeping;
    if (lost) throw lost;
    if (result.status === "rejected") throw result.reason;
    if (!isLate) return result.value;
    throw new LockLost(`the lease of the lock ${this.name} ended before the handler. Did it block the event loop?`);
  }

  async renew(signal?: AbortSignal): Promise<void> {
    this.check();
    const asked = now();
    try {
      await this.call("PUT", this.untilMs(STOP), signal);
    } catch (error) {
      throw error instanceof FolkmootError ? new LockLost(`lost the lock ${this.name}: ${error.message}`) : error;
    }
    this.start = asked;
    // A process that was paused can see the answer after the new lease has ended.
    this.check();
  }

  async release(): Promise<void> {
    await this.call("DELETE", Math.min(this.untilMs(1), RELEASE_MS_MAX)).catch((error) => {
      // A repeat gets `not-holder` if the first attempt succeeded and the lock has a new holder.
      if (error instanceof Refused && error.code === "not-holder") return;
      this.nodes.warn(`could not release the lock ${this.name}: it is free when its lease has ended`);
    });
  }

  private check(): void {
    if (this.untilMs(STOP) <= 0) throw new LockLost(`lost the lock ${this.name}: no node renewed it in time`);
  }

  private async keep(signal: AbortSignal): Promise<void> {
    for (;;) {
      await sleepUntil(() => this.untilMs(1 / 3), signal);
      if (signal.aborted) return;
      await this.renew(signal);
    }
  }

  /** The time limit of a renewal does not count a suspend. So this method watches the clock meanwhile. */
  private async watch(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      this.check();
      await sleepUntil(() => this.untilMs(STOP), signal);
    }
  }

  private call(method: string, totalMs: number, signal?: AbortSignal): Promise<unknown> {
    // Limit each attempt and each pause, so that there is time for further attempts.
    const timeoutMs = Math.min(this.nodes.timeoutMs, DECISION_MS, Math.max(totalMs / 3, 1_000));
    const call = request(method, this.path, { body: { token: this.token } });
    return this.nodes.insist(call, timeoutMs, signal, totalMs, this.lengthMs / 10);
  }

  /** The time until this share of the lease has passed. */
  private untilMs(share: number): number {
    return this.start + this.lengthMs * share - now();
  }
}

function randomHex(bytes: number): string {
  const random = crypto.getRandomValues(new Uint8Array(bytes));
  return Array.from(random, (byte) => byte.toString(16).padStart(2, "0")).join("");
}
