// Task queues.

import { type ClaimOptions, Claimant } from "./claims.js";
import type { Client } from "./client.js";
import { type CallOptions, request, segment } from "./nodes.js";
import type { Offline } from "./offline.js";
import { checkOptions, signalOf } from "./options.js";
import type { ApiObject } from "./resources.js";
import type { Signal } from "./scopes.js";
import type { Requirements, Task } from "./tasks.js";
import { type Handler, Worker } from "./worker.js";
import type { Writes } from "./writes.js";

const PUSH_OPTIONS =
  "id priority maxAttempts backoffMs delayMs after offline needs labels worker timeoutMs signal".split(" ");
const CLAIM_OPTIONS = ["worker", "leaseMs", "otherQueues", "signal"];

export interface PushOptions extends CallOptions, Requirements {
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
  /** An attempt that takes longer has failed. */
  timeoutMs?: number;
}

export interface QueueClaimOptions extends ClaimOptions {
  /** The worker gets the best task of these queues and this one, by priority and age. */
  otherQueues?: readonly string[];
}

export interface WorkOptions extends QueueClaimOptions {
  /** The most tasks that run at once. By default, as many as fit if they have `needs`, and otherwise one. */
  concurrency?: number;
}

export interface CancelOptions extends CallOptions {
  /** Only the tasks whose id starts with this text. */
  prefix?: string;
  /** Only the tasks in this state. */
  state?: string;
}

/** A queue of tasks. `Client.queue` returns one. */
export class Queue<P = unknown> {
  #client: Client;
  #writes: Writes;
  #offline: Offline;
  #name: string;
  #path: string;
  #drained = new Set<string>();

  constructor(client: Client, writes: Writes, offline: Offline, name: string) {
    this.#client = client;
    this.#writes = writes;
    this.#offline = offline;
    this.#name = name;
    this.#path = `/v1/queues/${segment(name)}`;
  }

  /** Adds a task, and returns its id. The write is queued like any other. */
  async push(payload: P, options: PushOptions = {}): Promise<string> {
    checkOptions("push", options, PUSH_OPTIONS);
    const { id, maxAttempts, backoffMs, delayMs, timeoutMs, signal, ...rest } = options;
    const body = {
      queue: this.#name,
      payload,
      max_attempts: maxAttempts,
      backoff_ms: backoffMs,
      delay_ms: delayMs,
      timeout_ms: timeoutMs,
      ...rest,
    };
    const path = id === undefined ? this.#path : `/v1/tasks/${segment(id)}`;
    const answer = await this.#writes.add(request("POST", path, { body }), "normal", signal);
    return id ?? answer.id;
  }

  /** Says whether new tasks of this queue are offline tasks by default. The existing tasks do not change. */
  async setOffline(offline = true, options?: CallOptions): Promise<void> {
    checkOptions("setOffline", { offline }, ["offline"]);
    await this.#set({ offline }, signalOf("setOffline", options));
  }

  /** The queue hands out no tasks until you resume it. It still accepts new ones, and the running ones go on. */
  async pause(options?: CallOptions): Promise<void> {
    await this.#set({ paused: true }, signalOf("pause", options));
  }

  async resume(options?: CallOptions): Promise<void> {
    await this.#set({ paused: false }, signalOf("resume", options));
  }

  /**
   * Cancels the unfinished tasks of the queue. Returns how many are `cancelled`, and how many were `asked` to stop,
   * which their workers learn at the next renewal. After an error, some tasks may have been cancelled.
   */
  async cancel(options: CancelOptions = {}): Promise<{ cancelled: number; asked: number }> {
    checkOptions("cancel", options, ["prefix", "state", "signal"]);
    const { signal, ...filters } = options;
    const counts = { cancelled: 0, asked: 0 };
    let after: string | undefined;
    do {
      const body = { ...filters, after };
      const page: ApiObject = await this.#client.request("POST", `${this.#path}/cancel`, { body, signal });
      counts.cancelled += page.cancelled;
      counts.asked += page.asked;
      after = page.next;
    } while (after);
    return counts;
  }

  /** Waits up to `waitMs` for a task: by default, 30 s once a node can hand one out. You must renew its lease. */
  async claim(options: QueueClaimOptions & { waitMs?: number } = {}): Promise<Task<P> | undefined> {
    checkOptions("claim", options, [...CLAIM_OPTIONS, "waitMs"]);
    return this.#claim(new Claimant(this.#writes, this.#offline, options), options, options.signal);
  }

  /**
   * Runs `handler` for the tasks, and renews their leases meanwhile.
   * Tasks with `needs` run side by side, as many as fit the worker's capacity, and at most 512. While a task without
   * `needs` runs, the worker takes no further one, unless you give a `concurrency`.
   *
   * The value that the handler returns completes the task. An exception fails the attempt, and so does the end of its
   * time limit. When the signal of a handler aborts, the worker takes no new task until that handler has ended.
   * Without a quorum, the worker goes on with offline tasks, and the result of any task is saved for later.
   *
   * The worker stops when `signal` aborts or the client is closed. In Node, it also stops after Ctrl-C, and 5 s after
   * SIGTERM. It then gives each task back, unless the handler still returns a value. That attempt does not count.
   */
  async work(handler: Handler<P>, options: WorkOptions = {}): Promise<void> {
    checkOptions("work", options, [...CLAIM_OPTIONS, "concurrency"]);
    // Such a mistake would otherwise fail each task of the queue.
    if (typeof handler !== "function") throw new TypeError("the handler must be a function that takes the task");
    const claimant = new Claimant<P>(this.#writes, this.#offline, options);
    const claim = (signal: Signal) => this.#claim(claimant, options, signal);
    const source = { claim, next: claimant.inReport(this.#name, options.otherQueues) };
    await new Worker(this.#offline.nodes, this.#writes, source, handler, options).run();
  }

  #set(settings: object, signal?: Signal) {
    return this.#writes.add(request("PATCH", this.#path, { body: settings }), "normal", signal);
  }

  async #claim(claimant: Claimant<P>, options: QueueClaimOptions & { waitMs?: number }, signal?: Signal) {
    const task = await claimant.fromQueues(this.#name, options.otherQueues, signal, options.waitMs);
    const { worker, drained } = claimant;
    if (!drained) {
      this.#drained.delete(worker);
    } else if (!this.#drained.has(worker)) {
      this.#drained.add(worker);
      this.#offline.nodes.warn(drained);
    }
    return task;
  }
}
