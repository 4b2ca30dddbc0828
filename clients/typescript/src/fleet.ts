// Tasks, workers, capacity and VMs. The results are the objects of the HTTP API, which `/openapi.json` describes.

import { type ClaimOptions, Claimant, HOST, WORKER_DEFAULT } from "./claims.js";
import type { Client } from "./client.js";
import { FolkmootError, TaskFailed } from "./errors.js";
import { WRITES_MAY_BE_MISSING } from "./handover.js";
import { Lease } from "./leases.js";
import { type Kind, Lock } from "./locks.js";
import { type CallOptions, DECISION_MS, type Nodes, request, segment } from "./nodes.js";
import type { Offline } from "./offline.js";
import { checkNoMore, checkOptions, signalOf, splitSignal } from "./options.js";
import { type ApiObject, pages } from "./resources.js";
import { Results } from "./results.js";
import { type Session, WARNING_INTERVAL_MS } from "./retry.js";
import type { Signal } from "./scopes.js";
import type { Task } from "./tasks.js";
import type { Writes } from "./writes.js";

abstract class Resource {
  protected abstract path: string;
  // This is hidden at run time too, so that a log does not show the access token.
  #nodes: Nodes;

  constructor(
    protected client: Client,
    nodes: Nodes,
  ) {
    this.#nodes = nodes;
  }

  /** Rejects with `Refused` and the code `not-found` if it does not exist. */
  async get(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.call("GET", id, "", signalOf("get", options));
  }

  /** Yields all that match the filters, such as `state` for tasks, `status` for workers, `condition` for VMs. */
  find(filters: ApiObject = {}): AsyncGenerator<ApiObject, void> {
    return pages(this.client, this.path, filters);
  }

  protected get nodes(): Nodes {
    return this.#nodes;
  }

  protected async call(method: string, id: string, action: string, signal?: AbortSignal, body?: object) {
    return this.client.request<ApiObject>(method, `${this.path}/${segment(id)}${action}`, { body, signal });
  }

  protected async write(method: string, id: string, action: string, signal?: AbortSignal, body?: object) {
    return this.client.write<ApiObject>(method, `${this.path}/${segment(id)}${action}`, { body, signal });
  }
}

/** The tasks of all queues. */
export class Tasks extends Resource {
  protected path = "/v1/tasks";
  #results: Results;
  #writes: Writes;
  #offline: Offline;
  #warnedMs = -Infinity;

  constructor(client: Client, session: Session, writes: Writes, offline: Offline) {
    super(client, offline.nodes);
    this.#results = new Results(offline.nodes, session);
    this.#writes = writes;
    this.#offline = offline;
  }

  /**
   * Waits until the task is done, also through an outage, and returns its result.
   * It also waits for a task that has not reached the node, and so for a wrong id.
   * It warns if the task cannot finish, for example because a prerequisite has failed, or it fits no worker.
   * Rejects with `TaskFailed` if it has failed for good or is cancelled, and with the reason of `signal`.
   *
   * Without a quorum, an offline task has a provisional outcome, which the other side of the partition may still
   * overrule. This method returns it, and warns at most every 30 s. To tell for each task, call `wait`.
   */
  async result<R = unknown>(id: string, options: { signal?: AbortSignal } = {}): Promise<R> {
    checkOptions("result", options, ["signal"]);
    const task = await this.wait(id, options);
    if (task.state !== "done") throw new TaskFailed(task);
    if (task.provisional && performance.now() - this.#warnedMs >= WARNING_INTERVAL_MS) {
      this.#warnedMs = performance.now();
      this.nodes.warn(`the result of the task ${id} is provisional: no quorum has confirmed it yet`);
    }
    return task.result;
  }

  /**
   * Like `result`, but returns the whole task, also if it has failed for good or is cancelled.
   * Beside its `state`, `result` and `error`, the task has its `attempts`, and says whether it is `provisional`.
   */
  async wait(id: string, options?: CallOptions): Promise<ApiObject> {
    const signal = signalOf("wait", options);
    segment(id);
    const task = await this.#results.waitFor(id, signal);
    if (task.writes_may_be_missing) this.nodes.warn(`the task ${id}: ${WRITES_MAY_BE_MISSING}`);
    return task;
  }

  /**
   * Claims this task, whereas a queue gives you its next one. You must renew its lease.
   * Rejects with `Refused` and the code `held` if another worker has the task, `no-room` if the worker has too little
   * free capacity, and `wrong-state` if the task is not ready, or does not fit the worker at all.
   * Without a quorum, it waits for one, unless this is an offline task.
   */
  async claim<P = unknown>(id: string, options: ClaimOptions = {}): Promise<Task<P>> {
    checkOptions("claim", options, ["worker", "leaseMs", "signal"]);
    // A claim skips the write queue. The read waits for a push that is still queued.
    const task = await this.get(id, { signal: options.signal });
    return new Claimant<P>(this.#writes, this.#offline, options).byId(task, options.signal);
  }

  /** Cancels a pending task at once. A worker that has the task learns of it at its next renewal. */
  async cancel(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.call("POST", id, "/cancel", signalOf("cancel", options));
  }

  /** Puts a failed or cancelled task back into its queue. */
  async retry(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.call("POST", id, "/retry", signalOf("retry", options));
  }
}

export interface WorkerSpec {
  capacity?: Record<string, number>;
  /** In an update, null removes a label. */
  labels?: Record<string, string | null>;
}

/** The workers of the cluster. docs/fleet/workers.md says what each call means. */
export class Workers extends Resource {
  protected path = "/v1/workers";

  /** Yields the workers that match the filters, such as `{ status: "active", labels: { zone: "eu" } }`. */
  override find(filters: ApiObject = {}): AsyncGenerator<ApiObject, void> {
    if (typeof filters.labels !== "object" || !filters.labels) return super.find(filters);
    const labels = Object.entries(filters.labels).map(([name, value]) => `${name}=${value}`);
    return super.find({ ...filters, labels: labels.join(",") || undefined });
  }

  /** Adds a worker, or brings it back. It must send a heartbeat at least every 15 s. */
  async register(id: string, spec: WorkerSpec = {}, options?: CallOptions): Promise<ApiObject> {
    return this.write("PUT", id, "", signalOf("register", options), spec);
  }

  async update(id: string, spec: WorkerSpec, options?: CallOptions): Promise<ApiObject> {
    return this.write("PATCH", id, "", signalOf("update", options), spec);
  }

  async heartbeat(id: string, options: CallOptions & { runningTasks?: string[] } = {}): Promise<ApiObject> {
    checkOptions("heartbeat", options, ["runningTasks", "signal"]);
    return this.call("POST", id, "/heartbeat", options.signal, { running_tasks: options.runningTasks });
  }

  /** A metric is stale after 15 s. Null removes it. */
  async publish(id: string, metrics: Record<string, number | null>, options?: CallOptions): Promise<ApiObject> {
    return this.call("POST", id, "/metrics", signalOf("publish", options), { metrics });
  }

  /** The worker gets no new work. */
  async drain(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.write("POST", id, "/drain", signalOf("drain", options));
  }

  async undrain(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.write("DELETE", id, "/drain", signalOf("undrain", options));
  }

  async leave(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.write("DELETE", id, "", signalOf("leave", options));
  }

  /** Counts the `tasks` and `vms` of a worker. A drain is complete when both are 0, and `stale` is false. */
  async work(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.call("GET", id, "/work", signalOf("work", options));
  }

  /** Lists the workers that have these resources free, the best first. The options are `labels`, `by` and `limit`. */
  async assign(needs: Record<string, number>, options: ApiObject = {}): Promise<ApiObject> {
    const { signal, rest } = splitSignal("assign", options);
    return this.client.request("POST", "/v1/assign", { body: { ...rest, needs }, signal });
  }
}

/** The limits of workers, and the reservations on them. docs/fleet/capacity.md has the rules. */
export class Capacity extends Resource {
  protected path = "/v1/capacity";

  /** Replaces all limits of the worker, such as `{ cpus: 32 }`. This needs a quorum. */
  async set(worker: string, limits: Record<string, number>, options?: CallOptions): Promise<ApiObject> {
    return this.call("PUT", worker, "", signalOf("set", options), limits);
  }

  /**
   * Reserves capacity for a thing, until you release it. Rejects with `Refused` and the code `no-room` if it is full.
   * A task with `needs` and a VM take their capacity by themselves.
   */
  async place(worker: string, thing: string, amounts: Record<string, number>, options?: CallOptions) {
    return this.call("PUT", worker, `/placements/${segment(thing)}`, signalOf("place", options), amounts);
  }

  /** Ends a reservation. If `released` is `asked`, the capacity is free once another node has confirmed it. */
  async release(worker: string, thing: string, options?: CallOptions): Promise<ApiObject> {
    return this.call("DELETE", worker, `/placements/${segment(thing)}`, signalOf("release", options));
  }
}

/** The VMs of the cluster. docs/fleet/vms.md says what each call means. */
export class Vms extends Resource {
  protected path = "/v1/vms";

  /** Defines a stopped VM, with `cpus`, `memory_mb`, `disks` and `network`. */
  async create(id: string, spec: ApiObject = {}, options?: CallOptions): Promise<ApiObject> {
    return this.write("POST", id, "", signalOf("create", options), spec);
  }

  /**
   * The right to run the VM. Use it like a lock. `holder` is the worker. By default, that is the `name` of the node on
   * this host, as for `folkmoot vm run`. A client of another host's node, or of several nodes, takes the host name.
   * The lock counts as lost if somebody stops or migrates the VM. It stays held until your handler has ended.
   */
  hold(id: string, ...more: never[]): Lock {
    checkNoMore("hold", more, "hold(id).run(handler, options)");
    return new Lock(this.nodes, id, undefined, VM);
  }

  /** Orders the worker to stop the VM, and lets no worker run it. Does not wait. */
  async stop(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.call("POST", id, "/stop", signalOf("stop", options));
  }

  /** Ends the order to stop. */
  async start(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.call("POST", id, "/start", signalOf("start", options));
  }

  /** Orders the worker that has this token to stop the VM, so that the worker `to` can run it. */
  async migrate(id: string, to: string, options: CallOptions & { token: number }): Promise<ApiObject> {
    const { signal, rest } = splitSignal("migrate", options);
    return this.call("POST", id, "/migrate", signal, { ...rest, to });
  }

  /** Adds a disk, or makes it larger. */
  async grow(id: string, disk: string, sizeMb: number, options?: CallOptions): Promise<ApiObject> {
    return this.write("POST", id, "/disks", signalOf("grow", options), { disk, size_mb: sizeMb });
  }

  async snapshot(id: string, name: string, options: CallOptions & { hidden?: boolean } = {}): Promise<ApiObject> {
    const { signal, rest } = splitSignal("snapshot", options);
    return this.write("POST", id, "/snapshots", signal, { ...rest, name });
  }
}

class VmLease extends Lease {
  override async renew(signal?: Signal): Promise<boolean> {
    await super.renew(signal);
    const body = { worker: this.members.worker, host: HOST ?? WORKER_DEFAULT };
    const [beat, limitMs] = [request("POST", this.path.replace(/run$/, "heartbeat"), { body }), this.lengthMs / 10];
    const vm = await this.nodes.insist(beat, limitMs, signal, limitMs).catch((error) => {
      if (!(error instanceof FolkmootError)) throw error;
    });
    return Boolean(vm?.keep_stopped || vm?.migration);
  }
}

/** The name of the client's node, if that is on this host. */
async function nodeName(nodes: Nodes, stop: Signal): Promise<string | null> {
  // The answer would depend on which of the nodes gives it.
  if (nodes.urls.length > 1) return null;
  const call = request("GET", "/v1/own-worker");
  call.lane = "calls";
  return (await nodes.send(0, call, undefined, Math.min(nodes.timeoutMs, DECISION_MS), stop)).body.worker;
}

const VM: Kind = {
  noun: "VM",
  path: (name) => `/v1/vms/${name}/run`,
  // A node cannot withdraw the wait for a VM. So each wait is short.
  turnMsMax: 500,
  body: (worker) => ({ worker }),
  defaultWorker: async (nodes, stop) => (await nodeName(nodes, stop)) ?? HOST ?? WORKER_DEFAULT,
  Lease: VmLease,
};
