// The loop of a worker.

import { returnUnused } from "./claims.js";
import { FolkmootError, Refused } from "./errors.js";
import { RELEASE_MS_MAX, endsWithin } from "./holders.js";
import { stringify } from "./json.js";
import type { Nodes } from "./nodes.js";
import { Scope, type Signal, scope, sleep } from "./scopes.js";
import { type End, FLUSH_MS, Task } from "./tasks.js";
import type { Writes } from "./writes.js";

/** After SIGTERM, a handler has this time to finish. Docker kills a program after 10 s. */
const FINISH_MS = 5_000;
/** The stop of a service also ends the subprocesses of a handler. Its error can come this long before the stop. */
const STOP_LAG_MS = 50;
/** The same, if the error names a signal. That is rare, so a longer wait costs little. */
const SIGNAL_LAG_MS = 1_000;
/** Without a `concurrency`, a worker runs at most this many tasks, however little they need. */
const RUNNING_MAX = 512;

/** `signal` aborts if the task is cancelled, its time is up, the lease is lost, or the worker stops. */
export type Handler<P> = (task: Task<P>, signal: AbortSignal) => unknown;

/** Where a worker gets its tasks. `next` is the same claim as a member of a report. */
export interface Source<P> {
  claim(signal: Signal): Promise<Task<P> | undefined>;
  next: object;
}

/** The task that a report has claimed, if any. */
type Next<P> = Task<P> | void;

/**
 * Has one waiting claim at a time. The node answers it when a task fits, so free capacity costs no requests. While the
 * queue has more tasks, each report claims the next one, so a task costs one request.
 */
export class Worker<P> {
  /** The worker claims tasks until `idle` aborts. Its handlers run until `stop` aborts. */
  private idle: Scope;
  private stop: Scope;
  /** Ends the claim that is under way. */
  private withdrawal?: Scope;
  private running = new Set<Task<P>>();
  /** Tells the loop that an attempt has ended. */
  private wake?: () => void;
  /** The tasks whose handlers go on, although they were told to stop. */
  private overdue = new Set<Task<P>>();
  /** The errors that end the worker. */
  private errors: unknown[] = [];

  constructor(
    private nodes: Nodes,
    private writes: Writes,
    private source: Source<P>,
    private handler: Handler<P>,
    private options: { concurrency?: number; signal?: AbortSignal },
  ) {
    this.stop = scope([nodes.holders.stopping, options.signal]);
    this.idle = scope([this.stop]);
  }

  async run(): Promise<void> {
    const { idle, stop } = this;
    let isSignalled = false;
    const allowExit = this.nodes.platform.delayExit?.((isUrgent) => {
      isSignalled = true;
      void sleep(isUrgent || idle.aborted ? 0 : FINISH_MS, stop).then(() => stop.abort());
      idle.abort();
    });
    try {
      await this.nodes.holders.hold(this.serve());
      if (isSignalled && !(await endsWithin(this.writes.flush(), FLUSH_MS))) {
        this.nodes.warn(`${this.writes.length} writes are still queued: the signal will drop them`);
      }
    } finally {
      stop.abort();
      allowExit?.();
    }
    // The program still runs, so other workers are busy. The caller must not go on, and close their client.
    if (isSignalled) await sleep(FINISH_MS, this.nodes.holders.stopping);
  }

  private async serve(): Promise<void> {
    while (!this.idle.aborted) {
      if (this.isFull()) await this.endOfAttempt();
      else await this.takeNext().catch((error) => this.giveUp(error));
    }
    while (this.running.size) await this.endOfAttempt();
    if (this.errors.length) throw this.errors[0];
  }

  private endOfAttempt(): Promise<void> {
    return new Promise((resolve) => (this.wake = resolve));
  }

  /** The node frees the resources of an attempt with its lease, even if the handler has not stopped yet. */
  private takesTasks(): boolean {
    return !this.idle.aborted && !this.overdue.size;
  }

  private isFull(): boolean {
    if (!this.takesTasks()) return true;
    if (this.options.concurrency) return this.running.size >= this.options.concurrency;
    // No capacity limits the tasks that need nothing.
    return this.running.size >= RUNNING_MAX || [...this.running].some((task) => !task.requires.needs);
  }

  private async takeNext(): Promise<void> {
    const withdrawal = (this.withdrawal = scope([this.idle]));
    try {
      const task = await this.source.claim(withdrawal);
      if (task) void this.finish(task);
    } catch (error) {
      if (!withdrawal.aborted) throw error;
    } finally {
      withdrawal.abort();
    }
  }

  /** Runs a task, and passes its place to the task that its report has claimed. */
  private async finish(task: Task<P>): Promise<void> {
    this.running.add(task);
    const next = await this.attempt(task).catch((error) => this.giveUp(error));
    this.overdue.delete(task);
    if (next && this.takesTasks()) void this.finish(next);
    else if (next) await returnUnused(this.nodes, next);
    this.running.delete(task);
    this.wake?.();
  }

  private giveUp(error: unknown): void {
    this.errors.push(error);
    this.stop.abort();
  }

  private async handle(task: Task<P>, work: Scope): Promise<unknown> {
    const stopListening = work.listen(() => {
      this.overdue.add(task);
      this.withdrawal?.abort();
    });
    try {
      return await this.handler(task, work.signal);
    } finally {
      stopListening();
    }
  }

  /** A node accepts a report until another worker has the task, so also after the end of the lease. */
  private async attempt(task: Task<P>): Promise<Next<P>> {
    const [{ lease }, { idle, stop }] = [Task.stateOf(task), this];
    const loss = await lease.guard((work) => this.handle(task, work), stop).catch((error) => error);
    const overrun = lease.overrun();
    if (lease.outcome?.status === "rejected") {
      await sleep(Math.min(lease.outcome.reason?.signal ? SIGNAL_LAG_MS : STOP_LAG_MS, lease.lengthMs / 10), idle);
    }
    const reporting = new Scope();
    const limit = () => {
      const leftMs = Math.min(Math.max(lease.untilMs(1), RELEASE_MS_MAX), this.nodes.timeoutMs);
      void sleep(leftMs, reporting).then(() => reporting.abort());
    };
    if (stop.aborted) limit();
    const stopListening = stop.listen(limit);
    try {
      if (!Task.stateOf(task).isReported) return await this.report(task, loss, overrun, reporting);
    } catch (error) {
      if (!(error instanceof FolkmootError) && error !== reporting.reason) throw error;
      this.nodes.warn(`lost the task ${task.id}, so it may run again: ${(error as Error).message}`);
    } finally {
      reporting.abort();
      stopListening();
    }
  }

  private async report(task: Task<P>, loss: unknown, overrun: Error | undefined, limit: Scope): Promise<Next<P>> {
    const { outcome, hasInterrupted, isCancelled } = Task.stateOf(task).lease;
    // The outcome must not depend on whether the handler has heeded its signal.
    if (overrun && !isCancelled) return this.fail(task, overrun.message, true, limit);
    // A handler that was told to stop may have returned early. Only a result shows that it has finished.
    if (outcome?.status === "fulfilled" && (!hasInterrupted || (outcome.value !== undefined && !isCancelled))) {
      if (await this.awaitWrites(task)) return this.complete(task, outcome.value, limit);
      this.nodes.warn(`giving the task ${task.id} back, because the worker stops before its writes are sent`);
      return task.giveBack({ signal: limit.signal });
    }
    if (!outcome || isCancelled || this.idle.aborted) {
      return task.giveBack({ cancelled: isCancelled, signal: limit.signal });
    }
    return this.fail(task, describe(loss ?? (outcome as PromiseRejectedResult).reason), true, limit);
  }

  private async awaitWrites(task: Task<P>): Promise<boolean> {
    return (await Task.awaitWrites(task, this.stop)) || Task.awaitWrites(task, AbortSignal.timeout(FLUSH_MS));
  }

  /** If the result cannot be stored, the task fails for good. Another attempt would only repeat the work. */
  private async complete(task: Task<P>, result: unknown, limit: Scope): Promise<Next<P>> {
    let isEncoded = false;
    try {
      isEncoded = Boolean(stringify({ result }));
      return await this.reportEnd(task, { result }, limit);
    } catch (error) {
      if (isEncoded && !(error instanceof Refused && [400, 413, 422].includes(error.status))) throw error;
      return this.fail(task, `the work is done, but its result cannot be stored: ${describe(error)}`, false, limit);
    }
  }

  private fail(task: Task<P>, error: string, retry: boolean, limit: Scope): Promise<Next<P>> {
    this.nodes.warn(`the task ${task.id} failed: ${error}`);
    return this.reportEnd(task, { error, retry }, limit);
  }

  private reportEnd(task: Task<P>, end: End, limit: Scope): Promise<Next<P>> {
    // The resources that a task frees are for the claim that waits at the node.
    const claimsNext = this.takesTasks() && !task.requires.needs;
    return Task.reportEnd(task, end, limit, claimsNext ? this.source.next : undefined);
  }
}

/** JavaScript can throw any value, also one that has no text. */
function describe(error: unknown): string {
  try {
    return String(error);
  } catch {
    return "an error without a text";
  }
}
