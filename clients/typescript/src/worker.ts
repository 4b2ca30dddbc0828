// The loop of a worker.

import { FolkmootError, Refused } from "./errors.js";
import { RELEASE_MS_MAX, endsWithin } from "./holders.js";
import { stringify } from "./json.js";
import type { Nodes } from "./nodes.js";
import { onAbort, scope, sleep } from "./retry.js";
import { FLUSH_MS, Task } from "./tasks.js";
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

/** Has one claim under way at a time. The node answers it when a task fits, so free capacity costs no requests. */
export class Worker<P> {
  /** The worker claims tasks until `idle` aborts. Its handlers run until `stop` aborts. */
  private idle: AbortController;
  private stop: AbortController;
  /** Ends the claim that is under way. */
  private withdrawal?: AbortController;
  private running = new Map<Task<P>, Promise<void>>();
  /** The tasks whose handlers go on, although they were told to stop. */
  private overdue = new Set<Task<P>>();
  /** The errors that end the worker. */
  private errors: unknown[] = [];

  constructor(
    private nodes: Nodes,
    private writes: Writes,
    private claim: (signal: AbortSignal) => Promise<Task<P> | undefined>,
    private handler: Handler<P>,
    private options: { concurrency?: number; signal?: AbortSignal },
  ) {
    this.stop = scope([nodes.holders.stopping.signal, options.signal]);
    this.idle = scope([this.stop.signal]);
  }

  async run(): Promise<void> {
    const { idle, stop } = this;
    let isSignalled = false;
    const allowExit = this.nodes.platform.delayExit?.((isUrgent) => {
      isSignalled = true;
      void sleep(isUrgent || idle.signal.aborted ? 0 : FINISH_MS, stop.signal).then(() => stop.abort());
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
    if (isSignalled) await sleep(FINISH_MS, this.nodes.holders.stopping.signal);
  }

  private async serve(): Promise<void> {
    while (!this.idle.signal.aborted) {
      if (this.isFull()) await Promise.race(this.running.values());
      else await this.takeNext().catch((error) => this.giveUp(error));
    }
    await Promise.all(this.running.values());
    if (this.errors.length) throw this.errors[0];
  }

  private isFull(): boolean {
    // The node frees the resources of an attempt with its lease, even if the handler has not stopped yet.
    if (this.overdue.size) return true;
    if (this.options.concurrency) return this.running.size >= this.options.concurrency;
    // No capacity limits the tasks that need nothing.
    return this.running.size >= RUNNING_MAX || [...this.running.keys()].some((task) => !task.requires.needs);
  }

  private async takeNext(): Promise<void> {
    const withdrawal = (this.withdrawal = scope([this.idle.signal]));
    try {
      const task = await this.claim(withdrawal.signal);
      if (task) this.running.set(task, this.finish(task));
    } catch (error) {
      if (!withdrawal.signal.aborted) throw error;
    } finally {
      withdrawal.abort();
    }
  }

  private async finish(task: Task<P>): Promise<void> {
    await this.attempt(task).catch((error) => this.giveUp(error));
    this.running.delete(task);
    this.overdue.delete(task);
  }

  private giveUp(error: unknown): void {
    this.errors.push(error);
    this.stop.abort();
  }

  private async handle(task: Task<P>, signal: AbortSignal): Promise<unknown> {
    const stopListening = onAbort(signal, () => {
      this.overdue.add(task);
      this.withdrawal?.abort();
    });
    try {
      return await this.handler(task, signal);
    } finally {
      stopListening();
    }
  }

  /** A node accepts a report until another worker has the task, so also after the end of the lease. */
  private async attempt(task: Task<P>): Promise<void> {
    const [{ lease }, idle, stop] = [Task.stateOf(task), this.idle.signal, this.stop.signal];
    const loss = await lease.guard((signal) => this.handle(task, signal), stop).catch((error) => error);
    const overrun = lease.overrun();
    if (lease.outcome?.status === "rejected") {
      await sleep(Math.min(lease.outcome.reason?.signal ? SIGNAL_LAG_MS : STOP_LAG_MS, lease.lengthMs / 10), idle);
    }
    const [reporting, stopped] = [new AbortController(), scope([stop])];
    const limit = () => {
      const leftMs = Math.min(Math.max(lease.untilMs(1), RELEASE_MS_MAX), this.nodes.timeoutMs);
      void sleep(leftMs, reporting.signal).then(() => reporting.abort());
    };
    if (stopped.signal.aborted) limit();
    else stopped.signal.addEventListener("abort", limit);
    try {
      if (!Task.stateOf(task).isReported) await this.report(task, loss, overrun, reporting.signal);
    } catch (error) {
      if (!(error instanceof FolkmootError) && error !== reporting.signal.reason) throw error;
      this.nodes.warn(`lost the task ${task.id}, so it may run again: ${(error as Error).message}`);
    } finally {
      reporting.abort();
      stopped.abort();
    }
  }

  private async report(task: Task<P>, loss: unknown, overrun: Error | undefined, signal: AbortSignal) {
    const { outcome, hasInterrupted, isCancelled } = Task.stateOf(task).lease;
    // The outcome must not depend on whether the handler has heeded its signal.
    if (overrun && !isCancelled) return this.fail(task, overrun.message, true, signal);
    // A handler that was told to stop may have returned early. Only a result shows that it has finished.
    if (outcome?.status === "fulfilled" && (!hasInterrupted || (outcome.value !== undefined && !isCancelled))) {
      if (await this.awaitWrites(task, this.stop.signal)) return this.complete(task, outcome.value, signal);
      this.nodes.warn(`giving the task ${task.id} back, because the worker stops before its writes are sent`);
      return task.giveBack({ signal });
    }
    if (!outcome || isCancelled || this.idle.signal.aborted) return task.giveBack({ cancelled: isCancelled, signal });
    await this.fail(task, describe(loss ?? (outcome as PromiseRejectedResult).reason), true, signal);
  }

  private async awaitWrites(task: Task<P>, stop: AbortSignal): Promise<boolean> {
    return (await Task.awaitWrites(task, stop)) || Task.awaitWrites(task, AbortSignal.timeout(FLUSH_MS));
  }

  /** If the result cannot be stored, the task fails for good. Another attempt would only repeat the work. */
  private async complete(task: Task<P>, result: unknown, signal: AbortSignal): Promise<void> {
    let isEncoded = false;
    try {
      isEncoded = Boolean(stringify({ result }));
      await Task.reportDone(task, result, signal);
    } catch (error) {
      if (isEncoded && !(error instanceof Refused && [400, 413, 422].includes(error.status))) throw error;
      await this.fail(task, `the work is done, but its result cannot be stored: ${describe(error)}`, false, signal);
    }
  }

  private fail(task: Task<P>, error: string, retry: boolean, signal: AbortSignal): Promise<void> {
    this.nodes.warn(`the task ${task.id} failed: ${error}`);
    return task.fail(error, { retry, signal });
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
