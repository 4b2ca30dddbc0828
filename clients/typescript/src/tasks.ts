// A claimed task.

import { now, sleepUntil } from "./clock.js";
import { Refused, Unavailable, abortedTooLate, temporary } from "./errors.js";
import { Handover, WRITES_MAY_BE_MISSING } from "./handover.js";
import { endsWithin } from "./holders.js";
import { Lease } from "./leases.js";
import { type CallOptions, type Nodes, request, segment } from "./nodes.js";
import type { Route } from "./offline.js";
import { checkOptions, signalOf } from "./options.js";
import type { ApiObject } from "./resources.js";
import type { Signal } from "./scopes.js";
import type { Writes } from "./writes.js";

/** A node refuses a longer error. */
const ERROR_BYTES_MAX = 4_096;
/** A worker that stops or fails waits this long for the queued writes. */
export const FLUSH_MS = 2_000;

/** What a task requires of its worker. */
export interface Requirements {
  /** The resources that the task takes from the worker's capacity while it runs, such as `{ gpus: 1 }`. */
  needs?: Record<string, number>;
  /** The labels that the worker must have. */
  labels?: Record<string, string>;
  /** The only worker or host that may take the task. */
  worker?: string;
}

/** How an attempt has ended. */
export type End = { result: unknown } | { error: string; retry: boolean };

/** All requests about a claim name its attempt, and take its route. `onAnswer` learns what an answer has changed. */
class TaskLease extends Lease {
  onAnswer?: (state: { token: number; provisional: boolean }) => void;
  readonly timeoutMs?: number;
  readonly attemptId?: string;
  private deadlineMs: number;

  constructor(
    nodes: Nodes,
    readonly route: Route,
    path: string,
    claim: ApiObject,
    lengthMs: number,
    asked: number,
  ) {
    super(nodes, path, claim.token, lengthMs, (reason) => new Unavailable(reason), asked);
    // A node of version 0.5 gives no `attempt_id`, and would refuse the member.
    this.attemptId = claim.task.attempt_id ?? undefined;
    this.isOffline = Boolean(claim.task.offline);
    this.timeoutMs = claim.task.timeout_ms ?? undefined;
    this.deadlineMs = now() + (this.timeoutMs ?? Infinity);
  }

  /** The error of an attempt whose time is up. */
  overrun(): Unavailable | undefined {
    if (now() < this.deadlineMs) return undefined;
    return new Unavailable(`the attempt has reached its time limit of ${this.timeoutMs} ms`);
  }

  protected override async watch(signal: Signal): Promise<void> {
    if (this.timeoutMs === undefined) return super.watch(signal);
    await Promise.race([super.watch(signal), sleepUntil(() => this.deadlineMs - now(), signal)]);
    if (!signal.aborted) throw this.overrun();
  }

  async send(method: string, path: string, members: object, timeoutMs: number, totalMs?: number, signal?: Signal) {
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

  protected override insist(method: string, members: object, timeoutMs: number, totalMs: number, signal?: Signal) {
    return this.send(method, this.path, members, timeoutMs, totalMs, signal);
  }
}

/** A task that this worker has claimed. Pass `token` to every system that the work writes to. */
export class Task<P = unknown> {
  readonly id: string;
  readonly queue: string;
  readonly payload: P;
  readonly requires: Requirements;
  /** The time limit of this attempt. */
  readonly timeoutMs?: number;
  readonly attempt: number;
  /** The id of this attempt in `attempts`. */
  readonly attemptId?: string;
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
    ({ id: this.id, queue: this.queue, payload: this.payload, attempt: this.attempt } = claim.task);
    ({ attempts: this.attempts = [], offline: this.offline = false, requires: this.requires = {} } = claim.task);
    this.provisional = Boolean(claim.task.provisional);
    this.results = claim.results ?? {};
    this.token = claim.token;
    this.#nodes = nodes;
    this.#writes = writes;
    this.#path = `/v1/tasks/${segment(this.id)}`;
    this.#lease = new TaskLease(nodes, route, `${this.#path}/claim`, claim, leaseMs, asked);
    ({ attemptId: this.attemptId, timeoutMs: this.timeoutMs } = this.#lease);
    this.#lease.onAnswer = (state) => Object.assign(this, state);
    this.#lease.handover = new Handover(writes, claim);
    this.writesMayBeMissing = claim.writes_may_be_missing ?? true;
    if (claim.writes_may_be_missing) nodes.warn(`the task ${this.id}: ${WRITES_MAY_BE_MISSING}`);
  }

  /** Only the client can call the static methods: the package exports `Task` as a type. */
  static stateOf(task: Task): { lease: TaskLease; isReported: boolean } {
    return { lease: task.#lease, isReported: task.#isReported };
  }

  /** A report skips the write queue. A task that is done never runs again, so its writes must arrive first. */
  static async awaitWrites(task: Task, signal?: Signal): Promise<boolean> {
    if (!task.#writes.length) return true;
    return task.#lease.keepDuring(endsWithin(task.#writes.flush(task.#lease.handover!.granted), undefined, signal));
  }

  /** Reports the end of an attempt. With a claim in `next`, it returns a further task if one is ready. */
  static async reportEnd<P>(task: Task<P>, end: End, signal?: Signal, next?: object): Promise<Task<P> | undefined> {
    const [asked, { route, lengthMs }] = [now(), task.#lease];
    // A node of version 0.5 gives no `attempt_id`, and would refuse `next`.
    if (task.attemptId === undefined) next = undefined;
    const answer = await ("error" in end
      ? task.#report("POST", "fail", { error: reportable(end.error), retry: end.retry, next }, signal)
      : task.#report("POST", "complete", { result: end.result, next }, signal));
    return answer.next && new Task<P>(task.#nodes, task.#writes, route.branch(), answer.next, lengthMs, asked);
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
    await Task.reportEnd(this, { result }, options.signal);
  }

  /** Ends this attempt. With `retry`, the task returns to its queue if it has attempts left. */
  async fail(error: string, options: { retry?: boolean; signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("fail", options, ["retry", "signal"]);
    const { retry = true, signal } = options;
    await Task.reportEnd(this, { error, retry }, signal);
  }

  /** Returns the task to its queue, and the attempt does not count. With `cancelled`, the task ends instead. */
  async giveBack(options: { cancelled?: boolean; signal?: AbortSignal } = {}): Promise<void> {
    checkOptions("giveBack", options, ["cancelled", "signal"]);
    const { cancelled = false, signal } = options;
    await this.#report("DELETE", "claim", { cancelled }, signal);
  }

  async #report(method: string, action: string, body: object, signal?: Signal): Promise<ApiObject> {
    if (action !== "complete") await this.#lease.keepDuring(this.#lease.handover!.flush(FLUSH_MS, signal));
    signal?.throwIfAborted();
    const answer = await this.#call(method, action, body, signal).catch((error) => {
      throw signal?.aborted && error instanceof Unavailable ? abortedTooLate(signal, error) : error;
    });
    this.#isReported = true;
    return answer;
  }

  #call(method: string, action: string, body: object, signal?: Signal, totalMs?: number) {
    // A node that hangs must leave enough of the lease to ask another node.
    const timeoutMs = Math.min(this.#nodes.timeoutMs, Math.max(this.#lease.lengthMs / 4, 1_000));
    return this.#lease.send(method, `${this.#path}/${action}`, body, timeoutMs, totalMs, signal);
  }
}

/** Drops the middle of a long error, because either end of a stack trace can name the cause. */
function reportable(error: string): string {
  // This also replaces half of a surrogate pair, which a node would refuse.
  const bytes = new TextEncoder().encode(error);
  const decode = (part: Uint8Array) => new TextDecoder().decode(part);
  if (bytes.length <= ERROR_BYTES_MAX) return decode(bytes);
  // The gap needs room, and so do the replacements for the characters that the cuts go through.
  const half = ERROR_BYTES_MAX / 2 - 16;
  return `${decode(bytes.subarray(0, half))} … ${decode(bytes.subarray(-half))}`;
}
