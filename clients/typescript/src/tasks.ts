// Task queues, and the loop of a worker.

import { now } from "./clock.js";
import { FolkmootError, Refused, Unavailable } from "./errors.js";
import { Lease } from "./leases.js";
import { type Nodes, request, segment } from "./nodes.js";
import { checkOptions } from "./options.js";
import { scope } from "./retry.js";
import type { Writes } from "./writes.js";

/** The longest time that a node waits for a task. */
const CLAIM_WAIT_MS_MAX = 30_000;
/** A worker reports at most this many characters of an error. Each takes up to 4 bytes. */
const ERROR_LENGTH_MAX = 1_000;
const WORK_OPTIONS = ["worker", "leaseMs", "signal"];
/** A browser does not know its host, and must not import a module of Node. */
const HOST: string | undefined = globalThis.process?.getBuiltinModule?.("node:os").hostname();
const WORKER_DEFAULT = HOST ? `${HOST}-${process.pid}` : `worker-${Math.random().toString(36).slice(2, 10)}`;

export interface PushOptions {
  priority?: number;
  maxAttempts?: number;
  backoffMs?: number;
  delayMs?: number;
}

export interface WorkOptions {
  /** The default name is `HOST-PID`, and random in a browser. A drain of the host also drains its workers. */
  worker?: string;
  /** The default is 30 s. */
  leaseMs?: number;
  /** Stops the worker. */
  signal?: AbortSignal;
}

/** `signal` aborts if the task is cancelled, if the lease is lost, or if the worker stops. */
export type Handler<P> = (task: Task<P>, signal: AbortSignal) => unknown;

/** A task that this worker has claimed. Pass `token` to every system that the work writes to. */
export class Task<P = unknown> {
  readonly id: string;
  readonly payload: P;
  readonly attempt: number;
  readonly token: number;
  // These are hidden at run time too, so that a log of the task does not show the access token.
  #nodes: Nodes;
  #path: string;
  #lease: Lease;

  constructor(nodes: Nodes, claim: any, leaseMs: number, asked: number) {
    ({ id: this.id, payload: this.payload, attempt: this.attempt } = claim.task);
    this.token = claim.token;
    this.#nodes = nodes;
    this.#path = `/v1/tasks/${segment(this.id)}`;
    const lost = (reason: string) => new Unavailable(reason);
    this.#lease = new Lease(nodes, `${this.#path}/claim`, this.token, leaseMs, lost, asked);
  }

  /** Only `Queue` can call this: the package exports `Task` as a type. */
  static leaseOf(task: Task): Lease {
    return task.#lease;
  }

  /** Reports any JSON value. The client drops the report if no node accepts it within a third of the lease. */
  async progress(progress: unknown): Promise<void> {
    const totalMs = Math.min(this.#lease.untilMs(1), this.#lease.lengthMs / 3);
    try {
      await this.#call("POST", "progress", { progress }, undefined, totalMs);
    } catch (error) {
      if (!(error instanceof Unavailable)) throw error;
      this.#nodes.warn(`dropped a progress report: ${error.message}`);
    }
  }

  /** Renews the lease. Returns true if somebody has cancelled the task. */
  renew(signal?: AbortSignal): Promise<boolean> {
    return this.#lease.renew(signal);
  }

  /** Reports that the task is done. Tries until a node accepts or refuses the report, or until `signal` aborts. */
  async complete(result?: unknown, options: { signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("complete", options, ["signal"]);
    await this.#call("POST", "complete", { token: this.token, result }, options.signal);
  }

  /** Ends this attempt. With `retry`, the task returns to its queue if it has attempts left. */
  async fail(error: string, options: { retry?: boolean; signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("fail", options, ["retry", "signal"]);
    const { retry = true, signal } = options;
    // A node refuses half of a surrogate pair, as `slice` can leave it.
    error = [...error].slice(0, ERROR_LENGTH_MAX).join("").replace(/\p{Surrogate}/gu, "\uFFFD");
    await this.#call("POST", "fail", { token: this.token, error, retry }, signal);
  }

  /** Returns the task to its queue, and the attempt does not count. With `cancelled`, the task ends instead. */
  async giveBack(options: { cancelled?: boolean; signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("giveBack", options, ["cancelled", "signal"]);
    const { cancelled = false, signal } = options;
    await this.#call("DELETE", "claim", { token: this.token, cancelled }, signal);
  }

  #call(method: string, action: string, body: object, signal?: AbortSignal, totalMs?: number) {
    // A node that hangs must leave enough of the lease to ask another node.
    const timeoutMs = Math.min(this.#nodes.timeoutMs, Math.max(this.#lease.lengthMs / 4, 1_000));
    return this.#nodes.insist(request(method, `${this.#path}/${action}`, { body }), timeoutMs, signal, totalMs);
  }
}

/** A queue of tasks. `Client.queue` returns one. */
export class Queue<P = unknown> {
  #nodes: Nodes;
  #writes: Writes;
  #path: string;
  #drained = new Set<string>();

  constructor(nodes: Nodes, writes: Writes, name: string) {
    this.#nodes = nodes;
    this.#writes = writes;
    this.#path = `/v1/queues/${segment(name)}`;
  }

  /** Adds a task, and returns its id. The write is queued like any other. */
  async push(payload: P, options: PushOptions = {}): Promise<string> {
    checkOptions("push", options, ["priority", "maxAttempts", "backoffMs", "delayMs"]);
    const { priority, maxAttempts, backoffMs, delayMs } = options;
    const body = { payload, priority, max_attempts: maxAttempts, backoff_ms: backoffMs, delay_ms: delayMs };
    return (await this.#writes.add(request("POST", this.#path, { body }))).id;
  }

  /** Waits for a node with a quorum, and then up to `waitMs` for a task. You must renew its lease. */
  async claim(options: WorkOptions & { waitMs?: number } = {}): Promise<Task<P> | undefined> {
    checkOptions("claim", options, [...WORK_OPTIONS, "waitMs"]);
    const { worker = WORKER_DEFAULT, leaseMs = 30_000, waitMs = CLAIM_WAIT_MS_MAX, signal } = options;
    const body = { worker, host: HOST, lease_ms: leaseMs, wait_ms: waitMs };
    const call = request("POST", `${this.#path}/claim`, { body });
    const asked = now();
    const claim = await this.#nodes.insist(call, waitMs + this.#nodes.timeoutMs, signal);
    if (!claim.drained) {
      this.#drained.delete(worker);
    } else if (!this.#drained.has(worker)) {
      this.#drained.add(worker);
      this.#nodes.warn(claim.drained);
    }
    return claim.task ? new Task<P>(this.#nodes, claim, leaseMs, asked) : undefined;
  }

  /**
   * Runs `handler` for one task at a time, and renews the lease meanwhile. Ends when the client is closed.
   * The value that the handler returns completes the task. An exception fails the attempt.
   */
  async work(handler: Handler<P>, options: WorkOptions = {}): Promise<void> {
    checkOptions("work", options, WORK_OPTIONS);
    const life = scope([this.#nodes.closing.signal, options.signal]);
    try {
      while (!life.signal.aborted) {
        const task = await this.claim(options);
        if (!task) continue;
        await this.#run(handler, task, life.signal).catch((error) => {
          if (!(error instanceof FolkmootError)) throw error;
          this.#nodes.warn(`lost the task ${task.id}: ${error.message}`);
        });
      }
    } catch (error) {
      if (!life.signal.aborted) throw error;
    } finally {
      life.abort();
    }
  }

  async #run(handler: Handler<P>, task: Task<P>, life: AbortSignal): Promise<void> {
    const result = await Task.leaseOf(task).guard((signal) => handler(task, signal), life);
    // If the worker stops, its task returns to the queue when the lease ends.
    if (life.aborted) return;
    if (!result) return task.giveBack({ cancelled: true, signal: life });
    try {
      if (result.status === "fulfilled") return await task.complete(result.value, { signal: life });
    } catch (error) {
      const isBad = error instanceof Refused ? [400, 413, 422].includes(error.status) : error instanceof TypeError;
      if (!isBad) throw error;
      return this.#fail(task, `cannot store the result: ${error}`, life);
    }
    await this.#fail(task, String(result.reason), life);
  }

  #fail(task: Task<P>, error: string, signal: AbortSignal): Promise<void> {
    this.#nodes.warn(`the task ${task.id} failed: ${error}`);
    return task.fail(error, { signal });
  }
}
