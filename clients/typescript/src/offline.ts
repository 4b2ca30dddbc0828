// Sends the requests of a worker, and decides when a node may answer them without a quorum.
//
// A decision of the voters is always better. So a request allows a provisional answer only after the other nodes have
// refused it, or if the last answer about its claim was provisional already.

import { type FolkmootError, OutcomeUnknown, Refused, Unavailable, temporary } from "./errors.js";
import { endsWithin } from "./holders.js";
import { CLOCK, type Nodes, PROBE_TIMEOUT_MS, type Request } from "./nodes.js";
import type { ApiObject } from "./resources.js";
import type { Session } from "./retry.js";
import { type Signal, scope } from "./scopes.js";

const ALLOW = { "folkmoot-provisional": "allow" };
/** A worker that is offline looks this often for a node with a quorum. */
export const SEARCH_INTERVAL_MS = 3_000;

/** Where a request goes next, and whether that node may answer provisionally. */
interface Step {
  node: number;
  allows: boolean;
}

interface Insistence {
  /** The time limit of one attempt, and of all together. */
  timeoutMs: number;
  totalMs?: number;
  pauseMsMax?: number;
  isPatient?: boolean;
  signal?: Signal;
  /** Gets each error after which the request is repeated. */
  onFailure?: (error: FolkmootError) => void;
}

/** What the workers of one client know about its nodes. They share it, so that only one of them has to find out. */
export class Offline {
  /** The node at which the client works offline, since when, and when the other nodes have last refused. */
  node?: number;
  private sinceMs = -Infinity;
  private searchedMs = -Infinity;
  /** The nodes that have not answered their last probe. */
  readonly silent = new Set<number>();
  /** The probes that still run. */
  readonly probes = new Map<number, Promise<void>>();

  constructor(
    readonly nodes: Nodes,
    readonly session: Session,
  ) {}

  /** A new claim continues at the node of the last provisional answer, unless a search for a quorum is due. */
  routeOfClaim(): Route {
    return new Route(this, this.node, performance.now() - this.searchedMs < SEARCH_INTERVAL_MS);
  }

  /** Checks all nodes in the background. */
  probeAll(): void {
    for (const node of this.nodes.urls.keys()) {
      if (!this.probes.has(node)) this.probes.set(node, this.probe(node));
    }
  }

  /** Call this when `node` has answered provisionally, after the others have refused. */
  onNoQuorum(node: number): void {
    const wasOnline = this.node === undefined;
    [this.node, this.searchedMs] = [node, performance.now()];
    if (!wasOnline) return;
    this.sinceMs = performance.now();
    const what = "offline tasks go on, and finished tasks are saved until the voters can confirm them";
    this.nodes.warn(`working offline at ${this.nodes.urls[node]}, because no node has a quorum: ${what}`);
  }

  onQuorum(node: number, askedMs: number): void {
    // A long wait for a task can end long after the node has lost its quorum.
    if (askedMs < this.sinceMs) return;
    this.silent.clear();
    if (this.node !== undefined) this.nodes.warn(`back online: ${this.nodes.urls[node]} has a quorum`);
    this.node = undefined;
  }

  private async probe(node: number): Promise<void> {
    if (await this.nodes.answers(node)) this.silent.delete(node);
    else this.silent.add(node);
    this.probes.delete(node);
  }
}

/** The requests about one claim. `node` has given the last answer, which may have been provisional. */
export class Route {
  constructor(
    private offline: Offline,
    public node: number | undefined,
    public isProvisional: boolean,
  ) {}

  /** Like `Nodes.insist`. `requestOf` learns whether its request allows a provisional answer. */
  async insist(requestOf: (allows: boolean) => Request, options: Insistence): Promise<ApiObject> {
    const { nodes, session } = this.offline;
    const { timeoutMs, totalMs, pauseMsMax, isPatient = true, signal, onFailure } = options;
    const all = scope([nodes.closing, signal], totalMs);
    const retry = nodes.retry(all, undefined, isPatient);
    let search = new Search(this.offline, this.node, timeoutMs, all);
    const beganMs = performance.now();
    let [step, cause] = [this.start(nodes.current), ""];
    try {
      while (!all.aborted) {
        const call: Request = { lane: "leases", ...requestOf(step.allows) };
        if (step.allows) call.headers = { ...call.headers, ...ALLOW };
        const askedMs = performance.now();
        let failure: FolkmootError;
        try {
          const { body, headers } = await nodes.sendWatched(step.node, call, undefined, timeoutMs, all);
          if (step.allows) session.remember(headers.get(CLOCK));
          this.onAnswer(body, step, askedMs, search.failures.size > 0);
          return body;
        } catch (error) {
          failure = this.mayBeIgnorant(step.node, error, beganMs) ? error : temporary(error);
        }
        if (all.aborted) {
          if (!signal?.aborted) nodes.leave(step.node);
          break;
        }
        cause = `: ${failure.message}`;
        onFailure?.(failure);
        let following = await search.after(step.node, failure);
        if (!following) {
          await retry.afterRound([...search.failures.values()], pauseMsMax);
          following = this.start(search.bestNode());
          search = new Search(this.offline, this.node, timeoutMs, all);
        }
        // The other calls of the client follow, so that a handler writes at the node that gave it its task.
        if (nodes.current === step.node) nodes.current = following.node;
        step = following;
      }
    } finally {
      all.abort();
    }
    const { method, path } = requestOf(false);
    throw new Unavailable(`no node confirmed ${method} ${path} in time${cause}`);
  }

  /** The route of a claim that came with the last answer. */
  branch(): Route {
    return new Route(this.offline, this.node, this.isProvisional);
  }

  private start(usual: number): Step {
    if (this.isProvisional && this.node !== undefined) return { node: this.node, allows: true };
    return { node: usual, allows: false };
  }

  /** A node on the other side has not heard of a provisional claim. So its own node gets time to return. */
  private mayBeIgnorant(node: number, error: unknown, beganMs: number): error is Refused {
    const isDenial = error instanceof Refused && ["not-holder", "not-found"].includes(error.code);
    const hasTime = performance.now() - beganMs < this.offline.nodes.timeoutMs;
    return isDenial && this.isProvisional && node !== this.node && hasTime;
  }

  private onAnswer(answer: ApiObject, { node, allows }: Step, askedMs: number, hasSearched: boolean): void {
    // The answer to a progress report does not say whether it is provisional, and nor does a claim without a task.
    const isProvisional: boolean | undefined = allows && (answer.task ?? answer).provisional;
    if (isProvisional === undefined) return;
    [this.node, this.isProvisional] = [node, isProvisional];
    if (!isProvisional) this.offline.onQuorum(node, askedMs);
    else if (hasSearched) this.offline.onNoQuorum(node);
  }
}

/** One round of attempts: at each node that answers a probe, and then provisionally at one that has no quorum. */
class Search {
  readonly failures = new Map<number, FolkmootError>();
  private deadlineMs = Infinity;
  private isOver = false;

  constructor(
    private offline: Offline,
    private preferred: number | undefined,
    private timeoutMs: number,
    private signal: Signal,
  ) {}

  /** Returns the next step, or nothing at the end of the round. */
  async after(node: number, error: FolkmootError): Promise<Step | undefined> {
    const { urls } = this.offline.nodes;
    if (!this.failures.size && urls.length > 1) {
      this.offline.probeAll();
      this.deadlineMs = performance.now() + Math.min(this.timeoutMs, PROBE_TIMEOUT_MS);
    }
    this.failures.set(node, error);
    if (this.isOver) return undefined;
    const untried = urls.map((_, offset) => (node + offset) % urls.length).filter((it) => !this.failures.has(it));
    const other = await this.firstToAnswer(untried);
    if (other !== undefined) return { node: other, allows: false };
    const fallback = this.fallback();
    this.isOver = fallback !== undefined;
    const next = fallback ?? untried[0];
    return next === undefined ? undefined : { node: next, allows: this.isOver };
  }

  /** Where the next round starts. */
  bestNode(): number {
    const tried = [...this.failures.keys()];
    return tried.find((node) => !this.offline.silent.has(node)) ?? tried[0]!;
  }

  /** The probes run at the same time. So the nodes that hang cost one short wait together, and only once. */
  private async firstToAnswer(untried: number[]): Promise<number | undefined> {
    const { silent, probes } = this.offline;
    while (!this.signal.aborted) {
      const hopeful = untried.filter((node) => !silent.has(node));
      const answering = hopeful.find((node) => !probes.has(node));
      if (answering !== undefined || !hopeful.length) return answering;
      const first = Promise.race(hopeful.map((node) => probes.get(node)));
      const hasEnded = await endsWithin(first, this.deadlineMs - performance.now(), this.signal);
      if (!hasEnded && !this.signal.aborted) hopeful.forEach((node) => silent.add(node));
    }
    return undefined;
  }

  private fallback(): number | undefined {
    const failures = [...this.failures];
    let able = failures.filter(([, error]) => error instanceof Refused && error.code === "no-quorum");
    if (!able.length) {
      // A node that has not noticed the cut yet lets the request wait for the voters.
      able = failures.filter(([node, error]) => error instanceof OutcomeUnknown && !this.offline.silent.has(node));
    }
    return (able.find(([node]) => node === this.preferred) ?? able[0])?.[0];
  }
}
