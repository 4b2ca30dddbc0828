// Asks the nodes for a task, and gives it back if the caller has stopped waiting.

import { now } from "./clock.js";
import { type FolkmootError, Refused, Unavailable } from "./errors.js";
import { RELEASE_MS_MAX } from "./holders.js";
import { type Nodes, type Request, request, segment } from "./nodes.js";
import { type Offline, Route, SEARCH_INTERVAL_MS } from "./offline.js";
import type { ApiObject } from "./resources.js";
import { type Signal, scope } from "./scopes.js";
import { Task } from "./tasks.js";
import type { Writes } from "./writes.js";

/** The longest time that a node waits for a task. */
const CLAIM_WAIT_MS_MAX = 30_000;
/** A browser does not know its host, and must not import a module of Node. */
export const HOST: string | undefined = globalThis.process?.getBuiltinModule?.("node:os").hostname();
export const WORKER_DEFAULT = HOST ? `${HOST}-${process.pid}` : `worker-${Math.random().toString(36).slice(2, 10)}`;

export interface ClaimOptions {
  /** The default is `HOST-PID`, and random in a browser. It shares the capacity, labels and drain of its host. */
  worker?: string;
  /** The default is 30 s. */
  leaseMs?: number;
  /** Ends the wait for a task. A worker also aborts the signals of its handlers, and gives unfinished tasks back. */
  signal?: AbortSignal;
}

/** The members of a claim, beside the worker and the lease. It learns whether the answer may be provisional. */
type Members = (isProvisional: boolean) => ApiObject;

/** Sends the claims of one worker. Only the node of its host hands out the tasks that need resources. */
export class Claimant<P> {
  readonly worker: string;
  /** Why no node has given this worker a task, if the nodes have said so. */
  drained?: string;
  private leaseMs: number;
  private nodes: Nodes;
  /** The node that has given the last task, if the others withhold such tasks. */
  private home?: number;
  /** Why the last attempt has failed. */
  private failure?: FolkmootError;

  constructor(
    private writes: Writes,
    private offline: Offline,
    options: ClaimOptions,
  ) {
    ({ worker: this.worker = WORKER_DEFAULT, leaseMs: this.leaseMs = 30_000 } = options);
    this.nodes = offline.nodes;
  }

  /** Without `waitMs`, it waits through any outage, and then for as long as a node allows. */
  fromQueues(name: string, others: readonly string[] = [], signal?: Signal, waitMs?: number) {
    const path = `/v1/queues/${segment(name)}/claim`;
    const named = membersFor(others);
    const deadline = performance.now() + (waitMs ?? CLAIM_WAIT_MS_MAX);
    const leftMs = () => Math.max(Math.round(deadline - performance.now()), 0);
    // True if the last request has waited for less time than it could.
    let isShortened = false;
    const askAround = async (ms: number, limit: Signal) => {
      let members: Members = (isProvisional) => {
        // A long wait would hide that this node withholds tasks, or that another one has a quorum again.
        const isShort = isProvisional || this.offline.node !== undefined || this.nodes.urls.length > 1;
        isShortened = isShort && ms > SEARCH_INTERVAL_MS;
        return { ...named, wait_ms: isShortened ? SEARCH_INTERVAL_MS : ms };
      };
      for (const route of this.routes()) {
        const task = await this.ask(route, path, members, ms, limit);
        if (!this.drained) return task;
        members = () => named;
      }
    };
    return this.hold(waitMs, signal, async (limit) => {
      for (let ms = waitMs ?? CLAIM_WAIT_MS_MAX; ; ms = leftMs()) {
        let isLastTurn = ms <= CLAIM_WAIT_MS_MAX;
        const askInTurn = (allowedMs: number) => {
          if (allowedMs === 0 && leftMs() > 0) isLastTurn = false;
          return askAround(allowedMs, limit);
        };
        const { others: waits } = this.nodes.limits.waits;
        const task = await waits.turn(Math.min(ms, CLAIM_WAIT_MS_MAX), limit, askInTurn, Boolean);
        if (task || (isLastTurn && !isShortened)) return task;
        this.failure = undefined;
      }
    });
  }

  /** The same claim, as a member of a report. It does not wait. */
  inReport(queue: string, others: readonly string[] = []): object {
    return { queue, worker: this.worker, lease_ms: this.leaseMs, ...membersFor(others) };
  }

  /** Claims the task that a node has just shown. */
  byId(task: ApiObject, signal?: Signal): Promise<Task<P>> {
    // A node of version 0.5 shows no `round`, and would refuse the member.
    const members = () => ("round" in task ? { host: HOST } : {});
    return this.hold(undefined, signal, async (limit) => {
      let refusal: Refused | undefined;
      for (const route of this.routes()) {
        try {
          return (await this.ask(route, `/v1/tasks/${segment(task.id)}/claim`, members, 0, limit))!;
        } catch (error) {
          if (!(error instanceof Refused && error.code === "drained")) throw error;
          refusal ??= error;
        }
      }
      throw refusal;
    });
  }

  /** Keeps the client open during a claim. */
  private hold<T>(waitMs = Infinity, signal: Signal | undefined, claim: (limit: Signal) => Promise<T>) {
    const stop = scope([this.nodes.holders.stopping, signal]);
    return this.nodes.holders
      .hold(this.nodes.within(waitMs, stop, claim, () => this.failure))
      .catch((error) => Promise.reject(stop.aborted ? new Unavailable("the client is closing") : error))
      .catch((error) => Promise.reject(signal?.aborted ? signal.reason : error))
      .finally(() => stop.abort());
  }

  /** The usual route, and then one to each other node, for as long as the nodes withhold their tasks. */
  private *routes(): Generator<Route> {
    // No node with a quorum can stand in for the home. So the home may answer provisionally.
    yield this.home === undefined ? this.offline.routeOfClaim() : new Route(this.offline, this.home, true);
    const { current, urls } = this.nodes;
    for (let offset = 1; offset < urls.length; offset++) {
      this.home = (current + offset) % urls.length;
      yield new Route(this.offline, this.home, true);
    }
  }

  private async ask(route: Route, path: string, members: Members, waitMs: number, signal: Signal) {
    const { nodes, home } = this;
    const asked = now();
    const taskOf = (claim: ApiObject) => new Task<P>(nodes, this.writes, route, claim, this.leaseMs, asked);
    const requestOf = (isProvisional: boolean): Request => {
      const body = { worker: this.worker, lease_ms: this.leaseMs, ...members(isProvisional) };
      const undo = async (claim?: ApiObject) => claim?.task && returnUnused(nodes, taskOf(claim));
      return { ...request("POST", path, { body }), lane: waitMs ? "none" : "calls", undo };
    };
    const onFailure = (error: FolkmootError) => (this.failure = error);
    const claim = await route.insist(requestOf, { timeoutMs: waitMs + nodes.timeoutMs, signal, onFailure });
    this.drained = claim.drained;
    if (home !== undefined && route.node !== undefined && !this.drained) nodes.current = route.node;
    this.home = claim.task && route.node === home ? home : undefined;
    return claim.task ? taskOf(claim) : undefined;
  }
}

/** Gives back a task whose claimant has stopped waiting. */
export async function returnUnused(nodes: Nodes, task: Task): Promise<void> {
  await task.giveBack({ signal: AbortSignal.timeout(RELEASE_MS_MAX) }).catch(() => {
    nodes.warn(`could not give the task ${task.id} back: it returns to its queue when its lease has ended`);
  });
}

function membersFor(otherQueues: readonly string[]): ApiObject {
  return { host: HOST, other_queues: otherQueues.length ? otherQueues : undefined };
}
