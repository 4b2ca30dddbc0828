// Task queues, and the loop of a worker.

import { now } from "./clock.js";
import { FolkmootError, Refused, Unavailable, abortedTooLate, temporary } from "./errors.js";
import { Handover, WRITES_MAY_BE_MISSING } from "./handover.js";
import { RELEASE_MS_MAX, endsWithin } from "./holders.js";
import { stringify } from "./json.js";
import { Lease } from "./leases.js";
import { type CallOptions, type Nodes, type Request, request, segment } from "./nodes.js";
import { type Offline, type Route, SEARCH_INTERVAL_MS } from "./offline.js";
import { checkOptions, signalOf } from "./options.js";
import type { ApiObject } from "./resources.js";
import { scope, sleep } from "./retry.js";
import type { Writes } from "./writes.js";

/** The longest time that a node waits for a task. */
const CLAIM_WAIT_MS_MAX = 30_000;
/** A worker reports at most this many characters of an error. Each takes up to 4 bytes. */
const ERROR_LENGTH_MAX = 1_000;
/** After SIGTERM, a handler has this time to finish. Docker kills a program after 10 s. */
const FINISH_MS = 5_000;
/** A worker that stops or fails waits this long for the queued writes. */
const FLUSH_MS = 2_000;
/** The stop of a service also ends the subprocesses of a handler. Its error can come this long before the stop. */
const STOP_LAG_MS = 50;
/** The same, if the error names a signal. That is rare, so a longer wait costs little. */
const SIGNAL_LAG_MS = 1_000;
const PUSH_OPTIONS = ["id", "priority", "maxAttempts", "backoffMs", "delayMs", "after", "offline", "signal"];
const WORK_OPTIONS = ["worker", "leaseMs", "signal"];
/** A browser does not know its host, and must not import a module of Node. */
export const HOST: string | undefined = globalThis.process?.getBuiltinModule?.("node:os").hostname();
export const WORKER_DEFAULT = HOST ? `${HOST}-${process.pid}` : `worker-${Math.random().toString(36).slice(2, 10)}`;

export interface PushOptions extends CallOptions {
  /** The default is random. The push rejects with the code `precondition-failed` if the node has this task already. */
  id?: string;
  priority?: number;
  maxAttempts?: number;
  backoffMs?: number;
  delayMs?: number;
  /** The ids of tasks that must be done before a worker gets this one. */
  after?: readonly string[];
  /** An offline task also runs without a quorum, perhaps on each side of a partition. The queue has the default. */
  offline?: boolean;
}

export interface WorkOptions {
  /** The default name is `HOST-PID`, and random in a browser. A drain of the host also drains its workers. */
  worker?: string;
  /** The default is 30 s. */
  leaseMs?: number;
  /** Stops the worker. It aborts the signal of its handler, and gives an unfinished task back. */
  signal?: AbortSignal;
}

/** `signal` aborts if the task is cancelled, if the lease is lost, or if the worker stops. */
export type Handler<P> = (task: Task<P>, signal: AbortSignal) => unknown;

/** All requests about a claim name its attempt, and take its route. `onAnswer` learns what an answer has changed. */
class TaskLease extends Lease {
  onAnswer?: (state: { token: number; provisional: boolean }) => void;
  private attemptId?: string;

  constructor(
    nodes: Nodes,
    private route: Route,
    path: string,
    claim: ApiObject,
    lengthMs: number,
    asked: number,
  ) {
    super(nodes, path, claim.token, lengthMs, (reason) => new Unavailable(reason), asked);
    // A node of version 0.5 gives no `attempt_id`, and would refuse the member.
    this.attemptId = claim.task.attempt_id ?? undefined;
    this.isOffline = Boolean(claim.task.offline);
  }

  async send(method: string, path: string, members: object, timeoutMs: number, totalMs?: number, signal?: AbortSignal) {
    // A progress report hands nothing over, and is not worth the wait for a repair.
    const isNeeded = !path.endsWith("/progress");
    const body = { token: this.token, attempt_id: this.attemptId, ...members };
    const call = request(method, path, { body, headers: isNeeded ? this.handover?.headers : {} });
    const limits = { timeoutMs, totalMs, pauseMsMax: this.lengthMs / 10, isPatient: isNeeded, signal };
    const answer = await this.route.insist(() => call, limits);
    // An attempt that began without a quorum gets its token after the partition.
    if (method === "PUT") this.token = answer.token || this.token;
    this.onAnswer?.({ token: this.token, provisional: this.route.isProvisional });
    return answer;
  }

  protected override insist(method: string, members: object, timeoutMs: number, totalMs: number, signal?: AbortSignal) {
    return this.send(method, this.path, members, timeoutMs, totalMs, signal);
  }
}

/** A task that this worker has claimed. Pass `token` to every system that the work writes to. */
export class Task<P = unknown> {
  readonly id: string;
  readonly payload: P;
  readonly attempt: number;
  /** The result of each prerequisite, by its id. */
  readonly results: Record<string, unknown>;
  /** Who has tried the task up to this claim, where, when, and with what outcome. */
  readonly attempts: ApiObject[];
  /** An offline task also runs without a quorum. */
  readonly offline: boolean;
  /** True if no quorum has confirmed the claim, its last renewal, or its report. */
  readonly provisional: boolean;
  /** The fencing token. It is 0 if the task was claimed without a quorum, until a renewal reaches the voters. */
  readonly token: number;
  /** Unless this is true, the client reads what the task's creator and its earlier attempts wrote. */
  readonly writesMayBeMissing: boolean;
  // These are hidden at run time too, so that a log of the task does not show the access token.
  #nodes: Nodes;
  #writes: Writes;
  #path: string;
  #lease: TaskLease;
  #isReported = false;

  constructor(nodes: Nodes, writes: Writes, route: Route, claim: any, leaseMs: number, asked: number) {
    ({ id: this.id, payload: this.payload, attempt: this.attempt } = claim.task);
    ({ attempts: this.attempts = [], offline: this.offline = false } = claim.task);
    this.provisional = Boolean(claim.task.provisional);
    this.results = claim.results ?? {};
    this.token = claim.token;
    this.#nodes = nodes;
    this.#writes = writes;
    this.#path = `/v1/tasks/${segment(this.id)}`;
    this.#lease = new TaskLease(nodes, route, `${this.#path}/claim`, claim, leaseMs, asked);
    this.#lease.onAnswer = (state) => Object.assign(this, state);
    this.#lease.handover = new Handover(writes, claim);
    this.writesMayBeMissing = claim.writes_may_be_missing ?? true;
    if (claim.writes_may_be_missing) nodes.warn(`the task ${this.id}: ${WRITES_MAY_BE_MISSING}`);
  }

  /** Only `Queue` can call the static methods: the package exports `Task` as a type. */
  static stateOf(task: Task): { lease: Lease; isReported: boolean } {
    return { lease: task.#lease, isReported: task.#isReported };
  }

  /** A report skips the write queue. A task that is done never runs again, so its writes must arrive first. */
  static async awaitWrites(task: Task, signal?: AbortSignal): Promise<boolean> {
    if (!task.#writes.length) return true;
    return task.#lease.keepDuring(endsWithin(task.#writes.flush(task.#lease.handover!.granted), undefined, signal));
  }

  static reportDone(task: Task, result: unknown, signal?: AbortSignal): Promise<void> {
    return task.#report("POST", "complete", { result }, signal);
  }

  /** Reports any JSON value. Drops the report if the task is lost, or if a third of the lease passes first. */
  async progress(progress: unknown, options?: CallOptions): Promise<void> {
    const signal = signalOf("progress", options);
    const totalMs = Math.min(this.#lease.untilMs(1), this.#lease.lengthMs / 3);
    try {
      await this.#call("POST", "progress", { progress }, signal, totalMs);
    } catch (error) {
      signal?.throwIfAborted();
      const cause = error instanceof Refused && error.code === "not-holder" ? error : temporary(error);
      this.#nodes.warn(`dropped a progress report: ${cause.message}`);
    }
  }

  /** Renews the lease. Returns true if somebody has cancelled the task. */
  async renew(options?: CallOptions): Promise<boolean> {
    const signal = signalOf("renew", options);
    return this.#lease.renew(signal).catch((error) => Promise.reject(signal?.aborted ? signal.reason : error));
  }

  /**
   * Waits for the queued writes, and reports that the task is done. Tries until a node answers, or `signal` aborts.
   * Without a quorum, a node saves the report until the voters can decide on it, and `provisional` becomes true.
   */
  async complete(result?: unknown, options: { signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("complete", options, ["signal"]);
    await Task.awaitWrites(this, options.signal);
    await Task.reportDone(this, result, options.signal);
  }

  /** Ends this attempt. With `retry`, the task returns to its queue if it has attempts left. */
  async fail(error: string, options: { retry?: boolean; signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("fail", options, ["retry", "signal"]);
    const { retry = true, signal } = options;
    // A node refuses half of a surrogate pair, as `slice` can leave it.
    error = [...error].slice(0, ERROR_LENGTH_MAX).join("").replace(/\p{Surrogate}/gu, "\uFFFD");
    await this.#report("POST", "fail", { error, retry }, signal);
  }

  /** Returns the task to its queue, and the attempt does not count. With `cancelled`, the task ends instead. */
  async giveBack(options: { cancelled?: boolean; signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("giveBack", options, ["cancelled", "signal"]);
    const { cancelled = false, signal } = options;
    await this.#report("DELETE", "claim", { cancelled }, signal);
  }

  async #report(method: string, action: string, body: object, signal?: AbortSignal): Promise<void> {
    if (action !== "complete") await this.#lease.keepDuring(this.#lease.handover!.flush(FLUSH_MS, signal));
    signal?.throwIfAborted();
    await this.#call(method, action, body, signal).catch((error) => {
      throw signal?.aborted && error instanceof Unavailable ? abortedTooLate(signal, error) : error;
    });
    this.#isReported = true;
  }

  #call(method: string, action: string, body: object, signal?: AbortSignal, totalMs?: number) {
    // A node that hangs must leave enough of the lease to ask another node.
    const timeoutMs = Math.min(this.#nodes.timeoutMs, Math.max(this.#lease.lengthMs / 4, 1_000));
    return this.#lease.send(method, `${this.#path}/${action}`, body, timeoutMs, totalMs, signal);
  }
}

/** A queue of tasks. `Client.queue` returns one. */
export class Queue<P = unknown> {
  #nodes: Nodes;
  #writes: Writes;
  #offline: Offline;
  #name: string;
  #path: string;
  #drained = new Set<string>();

  constructor(nodes: Nodes, writes: Writes, offline: Offline, name: string) {
    this.#nodes = nodes;
    this.#writes = writes;
    this.#offline = offline;
    this.#name = name;
    this.#path = `/v1/queues/${segment(name)}`;
  }

  /** Adds a task, and returns its id. The write is queued like any other. */
  async push(payload: P, options: PushOptions = {}): Promise<string> {
    checkOptions("push", options, PUSH_OPTIONS);
    const { id, priority, maxAttempts, backoffMs, delayMs, after, offline, signal } = options;
    const body = { payload, priority, max_attempts: maxAttempts, backoff_ms: backoffMs, delay_ms: delayMs, after };
    const path = id === undefined ? this.#path : `/v1/tasks/${segment(id)}`;
    const call = request("POST", path, { body: { ...body, offline, queue: this.#name } });
    const answer = await this.#writes.add(call, "normal", signal);
    return id ?? answer.id;
  }

  /** Says whether new tasks of this queue are offline tasks by default. The existing tasks do not change. */
  async setOffline(offline = true, options?: CallOptions): Promise<void> {
    checkOptions("setOffline", { offline }, ["offline"]);
    const signal = signalOf("setOffline", options);
    await this.#writes.add(request("PATCH", this.#path, { body: { offline } }), "normal", signal);
  }

  /** Waits up to `waitMs` for a task: by default, 30 s once a node can hand one out. You must renew its lease. */
  async claim(options: WorkOptions & { waitMs?: number } = {}): Promise<Task<P> | undefined> {
    checkOptions("claim", options, [...WORK_OPTIONS, "waitMs"]);
    const { worker = WORKER_DEFAULT, leaseMs = 30_000, waitMs = CLAIM_WAIT_MS_MAX, signal } = options;
    const stop = scope([this.#nodes.holders.stopping.signal, signal]);
    const deadline = performance.now() + waitMs;
    let asked = now();
    let failure: FolkmootError | undefined;
    let route: Route;
    // True if the last request has waited for less time than it could.
    let isShortened = false;
    const taskOf = (claim: any) => new Task<P>(this.#nodes, this.#writes, route, claim, leaseMs, asked);
    const requestOf = (ms: number, isProvisional: boolean): Request => {
      // A long wait at a node without a quorum would hide that another node has one again.
      isShortened = ms > SEARCH_INTERVAL_MS && (isProvisional || this.#offline.node !== undefined);
      const body = { worker, host: HOST, lease_ms: leaseMs, wait_ms: isShortened ? SEARCH_INTERVAL_MS : ms };
      const undo = async (claim: any) => claim?.task && this.#return(taskOf(claim));
      return { ...request("POST", `${this.#path}/claim`, { body }), lane: ms ? "none" : "calls", undo };
    };
    const askOnce = (ms: number, signal: AbortSignal) => {
      [asked, route] = [now(), this.#offline.routeOfClaim()];
      const onFailure = (error: FolkmootError) => (failure = error);
      return route.insist((it) => requestOf(ms, it), { timeoutMs: ms + this.#nodes.timeoutMs, signal, onFailure });
    };
    const ask = async (limit: AbortSignal) => {
      const leftMs = () => Math.max(Math.round(deadline - performance.now()), 0);
      for (let ms = waitMs; ; ms = leftMs()) {
        let isLastTurn = ms <= CLAIM_WAIT_MS_MAX;
        const askInTurn = (allowedMs: number) => {
          if (allowedMs === 0 && leftMs() > 0) isLastTurn = false;
          return askOnce(allowedMs, limit);
        };
        const { others } = this.#nodes.limits.waits;
        const claim = await others.turn(Math.min(ms, CLAIM_WAIT_MS_MAX), limit, askInTurn, (it) => Boolean(it.task));
        if (claim.task || (isLastTurn && !isShortened)) return claim;
        failure = undefined;
      }
    };
    const claim = await this.#nodes.holders
      .hold(this.#nodes.within(options.waitMs ?? Infinity, stop.signal, ask, () => failure))
      .catch((error) => Promise.reject(stop.signal.aborted ? new Unavailable("the client is closing") : error))
      .catch((error) => Promise.reject(signal?.aborted ? signal.reason : error))
      .finally(() => stop.abort());
    if (!claim.drained) {
      this.#drained.delete(worker);
    } else if (!this.#drained.has(worker)) {
      this.#drained.add(worker);
      this.#nodes.warn(claim.drained);
    }
    return claim.task ? taskOf(claim) : undefined;
  }

  /**
   * Runs `handler` for one task at a time, and renews the lease meanwhile.
   * The value that the handler returns completes the task. An exception fails the attempt.
   * Without a quorum, the worker goes on with offline tasks, and the result of any task is saved for later.
   *
   * The worker stops when `signal` aborts or the client is closed. In Node, it also stops after Ctrl-C, and 5 s after
   * SIGTERM. It then gives the task back, unless the handler still returns a value. That attempt does not count.
   */
  async work(handler: Handler<P>, options: WorkOptions = {}): Promise<void> {
    checkOptions("work", options, WORK_OPTIONS);
    // Such a mistake would otherwise fail each task of the queue.
    if (typeof handler !== "function") throw new TypeError("the handler must be a function that takes the task");
    const stop = scope([this.#nodes.holders.stopping.signal, options.signal]);
    // The worker claims tasks until `idle` aborts. Its handler runs until `stop` aborts.
    const idle = scope([stop.signal]);
    let isSignalled = false;
    const allowExit = this.#nodes.platform.delayExit?.((isUrgent) => {
      isSignalled = true;
      void sleep(isUrgent || idle.signal.aborted ? 0 : FINISH_MS, stop.signal).then(() => stop.abort());
      idle.abort();
    });
    try {
      await this.#nodes.holders.hold(this.#serve(handler, { ...options, signal: idle.signal }, stop.signal));
      if (isSignalled && !(await endsWithin(this.#writes.flush(), FLUSH_MS))) {
        this.#nodes.warn(`${this.#writes.length} writes are still queued: the signal will drop them`);
      }
    } finally {
      stop.abort();
      allowExit?.();
    }
    // The program still runs, so other workers are busy. The caller must not go on, and close their client.
    if (isSignalled) await sleep(FINISH_MS, this.#nodes.holders.stopping.signal);
  }

  async #serve(handler: Handler<P>, options: WorkOptions & { signal: AbortSignal }, stop: AbortSignal): Promise<void> {
    while (!options.signal.aborted) {
      const task = await this.claim(options).catch((error) => {
        if (!options.signal.aborted) throw error;
      });
      if (task) await this.#run(handler, task, options.signal, stop);
    }
  }

  /** A node accepts a report until another worker has the task, so also after the end of the lease. */
  async #run(handler: Handler<P>, task: Task<P>, idle: AbortSignal, stop: AbortSignal): Promise<void> {
    const { lease } = Task.stateOf(task);
    const loss = await lease.guard((signal) => handler(task, signal), stop).catch((error) => error);
    if (lease.outcome?.status === "rejected") {
      await sleep(Math.min(lease.outcome.reason?.signal ? SIGNAL_LAG_MS : STOP_LAG_MS, lease.lengthMs / 10), idle);
    }
    const [reporting, stopped] = [new AbortController(), scope([stop])];
    const limit = () => {
      const leftMs = Math.min(Math.max(lease.untilMs(1), RELEASE_MS_MAX), this.#nodes.timeoutMs);
      void sleep(leftMs, reporting.signal).then(() => reporting.abort());
    };
    stopped.signal.aborted ? limit() : stopped.signal.addEventListener("abort", limit);
    try {
      if (!Task.stateOf(task).isReported) await this.#report(task, loss, idle.aborted, stop, reporting.signal);
    } catch (error) {
      if (!(error instanceof FolkmootError) && error !== reporting.signal.reason) throw error;
      this.#nodes.warn(`lost the task ${task.id}, so it may run again: ${(error as Error).message}`);
    } finally {
      reporting.abort();
      stopped.abort();
    }
  }

  async #report(task: Task<P>, loss: unknown, isStopping: boolean, stop: AbortSignal, signal: AbortSignal) {
    const { outcome, hasInterrupted, isCancelled } = Task.stateOf(task).lease;
    // A handler that was told to stop may have returned early. Only a result shows that it has finished.
    if (outcome?.status === "fulfilled" && (!hasInterrupted || (outcome.value !== undefined && !isCancelled))) {
      if (await this.#awaitWrites(task, stop)) return this.#complete(task, outcome.value, signal);
      this.#nodes.warn(`giving the task ${task.id} back, because the worker stops before its writes are sent`);
      return task.giveBack({ signal });
    }
    if (!outcome || isCancelled || isStopping) return task.giveBack({ cancelled: isCancelled, signal });
    await this.#fail(task, describe(loss ?? (outcome as PromiseRejectedResult).reason), true, signal);
  }

  async #awaitWrites(task: Task<P>, stop: AbortSignal): Promise<boolean> {
    return (await Task.awaitWrites(task, stop)) || Task.awaitWrites(task, AbortSignal.timeout(FLUSH_MS));
  }

  /** If the result cannot be stored, the task fails for good. Another attempt would only repeat the work. */
  async #complete(task: Task<P>, result: unknown, signal: AbortSignal): Promise<void> {
    let isEncoded = false;
    try {
      isEncoded = Boolean(stringify({ result }));
      await Task.reportDone(task, result, signal);
    } catch (error) {
      if (isEncoded && !(error instanceof Refused && [400, 413, 422].includes(error.status))) throw error;
      await this.#fail(task, `the work is done, but its result cannot be stored: ${describe(error)}`, false, signal);
    }
  }

  #fail(task: Task<P>, error: string, retry: boolean, signal: AbortSignal): Promise<void> {
    this.#nodes.warn(`the task ${task.id} failed: ${error}`);
    return task.fail(error, { retry, signal });
  }

  /** Gives back a task whose claimant has stopped waiting. */
  async #return(task: Task<P>): Promise<void> {
    await task.giveBack({ signal: AbortSignal.timeout(RELEASE_MS_MAX) }).catch(() => {
      this.#nodes.warn(`could not give the task ${task.id} back: it returns to its queue when its lease has ended`);
    });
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
