// Runs a function under a lock.

import { now } from "./clock.js";
import { FolkmootError, LockLost, OutcomeUnknown, Refused, Unavailable, temporary } from "./errors.js";
import { type Grant, Handover, WRITES_MAY_BE_MISSING } from "./handover.js";
import { RELEASE_MS_MAX, endsWithin } from "./holders.js";
import { Lease } from "./leases.js";
import { Mark, currentMarks, headerOf, isAboutLock, marksOfGrants } from "./marks.js";
import { DECISION_MS, type Nodes, WITHDRAWAL_WAIT_MS, randomHex, request, segment } from "./nodes.js";
import { checkOptions } from "./options.js";
import { type Signal, scope } from "./scopes.js";
import type { Writes } from "./writes.js";

/** What differs between a lock and the right to run a VM. */
export interface Kind {
  noun: string;
  path(name: string): string;
  /** The longest time that one request waits at a node. */
  turnMsMax: number;
  body(holder?: string): { holder?: string; request?: string; worker?: string };
  /** Makes one attempt to find the worker for a body that names none. */
  defaultWorker?(nodes: Nodes, stop: Signal): Promise<string>;
  Lease: typeof Lease;
}

type Body = ReturnType<Kind["body"]> & { lease_ms: number };

const LOCK: Kind = {
  noun: "lock",
  path: (name) => `/v1/locks/${name}`,
  turnMsMax: 30_000,
  // With the request id, a repeat at any node keeps the place in the queue, or gets the same grant.
  body: (holder = `client-${randomHex(4)}`) => ({ holder, request: randomHex(16) }),
  Lease,
};

/** The locks under which the current code was started. A browser cannot tell. */
const hooks = globalThis.process?.getBuiltinModule?.("node:async_hooks");
const outer = hooks && new hooks.AsyncLocalStorage<{ nodes: Nodes; path: string; lease: Lease }[]>();
const stillHeld = () => outer?.getStore()?.filter(({ lease }) => !lease.outcome) ?? [];

export interface LockOptions {
  /** The name that other users see. The default is random. */
  holder?: string;
  /** The default is 30 s. */
  leaseMs?: number;
  /** The time to wait while somebody else has the lock. By default, there is no limit. */
  waitMs?: number;
  /** With false, the writes of the handler do not wait for the voters, and the next holder can miss them. */
  protectWrites?: boolean;
  /** Ends the wait for the lock: `run` throws the signal's reason. If the handler runs, aborts its signal. */
  signal?: AbortSignal;
}

/** Your reads show each write that was acknowledged under the lock. In a browser, pass this to writes as `under`. */
export interface LockGrant {
  /** True if other writes of an earlier holder may not have arrived, such as one with an unknown outcome. */
  writesMayBeMissing: boolean;
  /** False for a VM, with `protectWrites: false`, and while the cluster has a member of an older version. */
  protectsWrites: boolean;
  /** Pass it to a child process as `FOLKMOOT_HELD_LOCKS`, to protect its writes too. */
  heldLocks: string;
  /** Call this once you have checked the data. After the release, no holder is told of the same writes again. */
  dismissWarning(): void;
}

/** `token` is the fencing token. `signal` aborts if the lease is lost. Its reason is then a `LockLost`. */
export type LockHandler<T> = (token: number, signal: AbortSignal, grant: LockGrant) => T | Promise<T>;

/** A lock of the cluster. `Client.lock` returns one. */
export class Lock {
  #nodes: Nodes;
  #name: string;
  #path: string;
  #kind: Kind;
  #writes?: Writes;

  constructor(nodes: Nodes, name: string, writes?: Writes, kind = LOCK) {
    this.#writes = writes;
    this.#nodes = nodes;
    this.#name = `the ${kind.noun} ${name}`;
    this.#path = kind.path(segment(name));
    this.#kind = kind;
  }

  /**
   * Acquires the lock, calls `handler`, and releases the lock. Returns the result of the handler.
   * Throws `Refused` with the code `held` if somebody else still has the lock after `waitMs`.
   * If no node has decided by then, it throws the last error.
   * Throws `LockLost` after the handler has ended, if the client could not renew the lease, or if the handler has
   * thrown the error of a write that the voters could not confirm.
   */
  async run<T>(handler: LockHandler<T>, options: LockOptions = {}): Promise<T> {
    checkOptions("run", options, ["holder", "leaseMs", "waitMs", "protectWrites", "signal"]);
    const { holder, leaseMs = 30_000, waitMs = Infinity, protectWrites = true, signal } = options;
    if (typeof handler !== "function") throw new TypeError("the handler must be a function that takes the token");
    if (waitMs === Infinity && stillHeld().some(({ nodes, path }) => nodes === this.#nodes && path === this.#path)) {
      const advice = "pass the outer token on. If the outer handler does not await this call, give it a `waitMs`";
      const detail = `this code already runs under ${this.#name}, and would wait for itself: ${advice}`;
      throw new Refused(423, { type: "urn:folkmoot:problem:held", detail });
    }
    const { holders } = this.#nodes;
    const [stop, body] = [scope([holders.stopping, signal]), { ...this.#kind.body(holder), lease_ms: leaseMs }];
    try {
      return await holders.hold(this.#run(handler, body, waitMs, protectWrites, stop));
    } catch (error) {
      if (!stop.aborted || error !== stop.reason) throw error;
      throw signal?.aborted ? signal.reason : new Unavailable("the client is closing");
    } finally {
      stop.abort();
    }
  }

  async #run<T>(handler: LockHandler<T>, body: Body, waitMs: number, protects: boolean, stop: Signal): Promise<T> {
    // A repeat can get the grant of the first attempt. A VM has no request id, and always starts with a renewal, which
    // also tells whether it must stay stopped.
    const asked = body.request ? now() : undefined;
    const grant = await this.#nodes.within(waitMs, stop, (limit) => this.#acquire(body, waitMs, limit));
    const lease = this.#lease(body, grant, asked);
    const mark = protects && grant.mark ? new Mark(grant.mark, `${this.#nodes.urls} ${this.#path}`) : undefined;
    let value: T, failure: unknown;
    try {
      value = await this.#handle(lease, (signal) => this.#start(handler, signal, grant, lease, mark), stop);
      if (mark) mark.hasExpired = true;
    } catch (error) {
      throw mark ? this.#explain(error) : error;
    } finally {
      if (mark?.pending.size) failure = await lease.keepDuring(this.#awaitResults(lease, [...mark.pending]));
      await this.#release(lease);
    }
    if (failure) throw this.#explain(failure);
    return value;
  }

  #start<T>(handler: LockHandler<T>, signal: AbortSignal, grant: Grant, lease: Lease, mark?: Mark): T | Promise<T> {
    if (lease.handover) lease.handover.warns = false;
    if (grant.writes_may_be_missing) this.#nodes.warn(`${this.#name}: ${WRITES_MAY_BE_MISSING}`);
    const { marks: context, heldLocks } = this.#nodes.platform;
    // The mark replaces an older one of its lock, so that the code of a failed handler can try again.
    const marks = currentMarks(context).filter((it) => it.lock !== mark?.lock);
    if (mark) marks.push(mark);
    const given: LockGrant = {
      writesMayBeMissing: grant.writes_may_be_missing ?? true,
      protectsWrites: mark !== undefined,
      heldLocks: headerOf(marks, heldLocks),
      dismissWarning() {
        // A VM has no warning.
        if (lease.handover) lease.members = { dismiss_warning: true };
      },
    };
    marksOfGrants.set(given, marks);
    const call = () => handler(grant.token, signal, given);
    return context && mark ? context.run(marks, call) : call();
  }

  /** Returns the result of the handler, unless the lease was lost. */
  async #handle<T>(lease: Lease, start: (signal: AbortSignal) => T | Promise<T>, stop: Signal): Promise<T> {
    const held = [...stillHeld(), { nodes: this.#nodes, path: this.#path, lease }];
    const guard = () => lease.guard((work) => start(work.signal), stop);
    await (outer ? outer.run(held, guard) : guard());
    const { outcome } = lease;
    if (!outcome || (lease.isCancelled && lease.hasInterrupted)) {
      throw this.#lost("somebody has stopped or migrated it");
    }
    if (outcome.status === "rejected") throw outcome.reason;
    if (lease.untilMs(1) < 0) throw this.#lost("the lease ended before the handler. Did it block the event loop?");
    return outcome.value;
  }

  /**
   * The nodes would refuse these writes after the release. Nobody may await them, so this returns their first failure,
   * except for a refusal such as `not-found`. The timeout ends a deadlock with an update.
   */
  async #awaitResults(lease: Lease, queued: Promise<unknown>[]): Promise<unknown> {
    let failure: unknown;
    for (const result of queued) {
      const deadline = now() + this.#nodes.timeoutMs;
      const leftMs = () => Math.min(lease.untilMs(1), deadline - now());
      while (!(await endsWithin(result, leftMs()))) {
        if (leftMs() <= 0) return failure ?? this.#lost("no node confirmed its queued writes in time");
      }
      const error = await result;
      if (isAboutLock(error) || (error instanceof FolkmootError && !(error instanceof Refused))) failure ??= error;
    }
    return failure;
  }

  /** A leader handles one error, whether a renewal or a write is the first to notice a partition. */
  #explain(error: unknown): unknown {
    return isAboutLock(error) ? this.#lost(`a write was not confirmed: ${error.message}`, error) : error;
  }

  async #acquire(body: Body, waitMs: number, stop: Signal): Promise<Grant> {
    const [deadline, nodes, { turnMsMax }] = [performance.now() + waitMs, this.#nodes, this.#kind];
    const untilDeadlineMs = () => Math.max(deadline - performance.now(), 0);
    let [node, retry, lateFailures, isUnsure] = [nodes.current, nodes.retry(stop), 0, false];
    try {
      for (;;) {
        stop.throwIfAborted();
        const leftMs = untilDeadlineMs();
        // After a poll, the wait goes on, whatever is left of it.
        let isLastTurn = leftMs <= turnMsMax;
        const ask = (ms: number) => {
          if (ms === 0 && untilDeadlineMs() > 0) isLastTurn = false;
          stop.throwIfAborted();
          return this.#ask(node, body, ms, stop);
        };
        try {
          return await nodes.limits.waits.locks.turn(Math.round(Math.min(leftMs, turnMsMax)), stop, ask);
        } catch (error) {
          const isHeld = error instanceof Refused && error.code === "held";
          isUnsure = (isUnsure || error instanceof OutcomeUnknown) && !isHeld;
          stop.throwIfAborted();
          if (isHeld && !isLastTurn) {
            retry = nodes.retry(stop);
            continue;
          }
          const failure = temporary(error);
          // After the deadline, each node gets one more attempt. The first may fail on a broken connection.
          if (leftMs === 0 && ++lateFailures > nodes.urls.length) throw failure;
          node = nodes.leave(node);
          await retry.after(failure, untilDeadlineMs());
        }
      }
    } catch (error) {
      if (isUnsure) await endsWithin(nodes.holders.hold(this.#undo(body)), WITHDRAWAL_WAIT_MS);
      throw error;
    }
  }

  async #ask(node: number, body: Body, waitMs: number, stop: Signal): Promise<Grant> {
    // The question for the name is part of the attempt, so it is repeated and limited like the request itself.
    if (this.#kind.defaultWorker) body.worker ??= await this.#kind.defaultWorker(this.#nodes, stop);
    const call = request("POST", this.#path, { body: { ...body, wait_ms: waitMs } });
    call.lane = waitMs ? "none" : "calls";
    call.undo = (grant) => this.#undo(body, grant);
    const timeoutMs = waitMs + Math.min(this.#nodes.timeoutMs, DECISION_MS);
    return (await this.#nodes.sendWatched(node, call, undefined, timeoutMs, stop)).body;
  }

  async #undo(body: Body, grant?: Grant): Promise<void> {
    if (!grant && body.request) {
      // Repeat the request whose answer was lost. If it has no grant, it leaves the queue after its short wait.
      const call = request("POST", this.#path, { body: { ...body, wait_ms: 1 } });
      grant = await this.#nodes.insist(call, RELEASE_MS_MAX / 4, undefined, RELEASE_MS_MAX).catch(() => {});
    }
    if (grant) await this.#release(this.#lease(body, grant));
  }

  #lease({ lease_ms, worker }: Body, grant: Grant, asked?: number): Lease {
    const { token, writes_may_be_missing = false } = grant;
    const lease = new this.#kind.Lease(this.#nodes, this.#path, token, lease_ms, (why) => this.#lost(why), asked);
    // Without `supervisor`, the release would count as the word of a person, and free a VM with manual failover.
    if (worker !== undefined) lease.members = { worker, supervisor: true };
    lease.handover = this.#writes && new Handover(this.#writes, grant);
    // If the handler never starts, the warning is for the next holder.
    if (lease.handover) lease.handover.warns = writes_may_be_missing;
    return lease;
  }

  async #release(lease: Lease): Promise<void> {
    await lease.release().catch((error) => {
      // A repeat gets `not-holder` if the first attempt succeeded and the lock has a new holder.
      if (error instanceof Refused && error.code === "not-holder") return;
      this.#nodes.warn(`could not release ${this.#name}: it is free when its lease has ended`);
    });
  }

  #lost(reason: string, cause?: Error): LockLost {
    return new LockLost(`lost ${this.#name}: ${reason}`, cause && { cause });
  }
}
