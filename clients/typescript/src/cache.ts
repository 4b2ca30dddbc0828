// The cache of a node: the results of slow tools.

import { FolkmootError, Refused, isCrowded } from "./errors.js";
import { RELEASE_MS_MAX } from "./holders.js";
import { parse, stringify } from "./json.js";
import { type CallOptions, type Nodes, type RequestOptions, request, segment } from "./nodes.js";
import { checkOptions, signalOf } from "./options.js";
import type { Session } from "./retry.js";
import { type Signal, scope, sleep } from "./scopes.js";
import type { Writes } from "./writes.js";

/** The lease for a computation, and the longest wait of one lookup. */
const LEASE_MS = 10_000;
/** At most this many lookups of a client wait at a node. */
const WAITING_MAX = 32;
/** If a node is too busy for a lookup, the next lookup follows after a random pause between these times. */
const [PAUSE_MS_MIN, PAUSE_MS_MAX] = [200, 1_000];

export interface Hit<V = unknown> {
  value: V;
  tags: string[];
  ageMs: number;
  expiresInMs: number;
}

export interface EntryOptions extends CallOptions {
  /** The default is the node's setting `cache_ttl`. */
  ttlMs?: number;
  tags?: string[];
  /** If true, all nodes get a copy. */
  replicate?: boolean;
}

export interface ComputeOptions extends EntryOptions {
  /** The longest wait for another caller. Then this caller computes, but does not store. The default is 10 minutes. */
  waitMs?: number;
  /** Ends the wait for another caller: `getOrCompute` throws the signal's reason. */
  signal?: AbortSignal;
}

/** Limits the waiting lookups of one client, because a node refuses a lookup if too many wait. */
export class Waiters {
  #running = new Map<string, Promise<unknown>>();

  /**
   * Each name takes at most one place, so that a popular key does not delay the others.
   * At the deadline, the caller continues without a place. Its lookup then does not wait.
   */
  async inTurn<T>(name: string, deadline: number, lookUp: () => Promise<T>, signal?: Signal): Promise<T> {
    const timer = scope([signal], deadline - performance.now());
    const late = new Promise<void>((resolve) => timer.listen(resolve));
    while (this.#running.has(name) || this.#running.size >= WAITING_MAX) {
      if (timer.aborted) return lookUp();
      await Promise.race([late, this.#running.get(name) ?? Promise.race(this.#running.values())]);
    }
    timer.abort();
    const [answer, leave] = [lookUp(), () => this.#running.delete(name)];
    this.#running.set(name, answer.then(leave, leave));
    return answer;
  }
}

/** The entries of one tool. `Client.cache` returns one. */
export class Cache<V = unknown> {
  #path: string;

  constructor(
    private nodes: Nodes,
    private session: Session,
    private writes: Writes,
    private waiters: Waiters,
    tool: string,
  ) {
    this.#path = `/v1/cache/${segment(tool)}`;
  }

  /** Returns undefined if the node has no value. It does not wait for a running computation. */
  async get(key: string, options?: CallOptions): Promise<Hit<V> | undefined> {
    const signal = signalOf("get", options);
    await this.#awaitInvalidations(signal);
    try {
      const hit = await this.#call("GET", "entry", { params: { key }, signal });
      return { value: hit.value, tags: hit.tags, ageMs: hit.age_ms, expiresInMs: hit.expires_in_ms };
    } catch (error) {
      if (error instanceof Refused && error.code === "not-found") return undefined;
      throw error;
    }
  }

  /** Stores a JSON value at the current node. */
  async put(key: string, value: V, options: EntryOptions = {}): Promise<void> {
    checkOptions("put", options, ["ttlMs", "tags", "replicate", "signal"]);
    const body = { ...entryOf(key, options), value: asHit(value) };
    await this.#awaitInvalidations(options.signal);
    await this.#call("PUT", "entry", { body, signal: options.signal });
  }

  /**
   * Returns the cached value, or computes and stores it. Other callers at this node wait for the computation.
   * If the node has no lease left, each caller computes the value at once, and does not store it.
   * The value must be JSON, and each caller gets it as the cache has it: a `Date` as a string, `undefined` as null, and
   * the keys of an object sorted. If the request to store it fails, the client warns and returns the value.
   */
  async getOrCompute(key: string, compute: () => Promise<V>, options: ComputeOptions = {}): Promise<V> {
    checkOptions("getOrCompute", options, ["ttlMs", "tags", "replicate", "waitMs", "signal"]);
    if (typeof compute !== "function") throw new TypeError("`getOrCompute` takes a function that computes the value");
    await this.#awaitInvalidations(options.signal);
    const { waitMs = 600_000 } = options;
    const [entry, deadline] = [entryOf(key, options), performance.now() + waitMs];
    const answer = await this.nodes.within(waitMs, options.signal, async (signal) => {
      let answer = await this.#lookUp(key, 0, signal);
      while (answer.state === "busy" && performance.now() < deadline) {
        const lookUp = () => this.#waitFor(key, deadline, signal);
        answer = await this.waiters.inTurn(`${this.#path}/${key}`, deadline, lookUp, signal);
      }
      return answer;
    });
    if (answer.state === "hit") return answer.value;
    const computeAsHit = async () => asHit(await compute());
    if (answer.state !== "fill") return computeAsHit();
    return this.nodes.holders.hold(this.#fill(entry, { key, lease: answer.lease }, computeAsHit));
  }

  /**
   * Invalidates one key, or the entries with a tag, on all nodes. The request is queued behind your earlier writes.
   * Its result counts the entries that the current node removed.
   */
  async invalidate(options: CallOptions & ({ key: string } | { tag: string })): Promise<number> {
    checkOptions("invalidate", options, ["key", "tag", "signal"]);
    const { signal, ...selection } = options;
    const names = Object.values(selection);
    if (names.length !== 1 || typeof names[0] !== "string") {
      throw new TypeError("`invalidate` needs either a key or a tag. For the whole tool, call `invalidateAll`");
    }
    return this.#invalidate(selection, signal);
  }

  /** Like `invalidate`, for all entries of the tool. */
  async invalidateAll(options?: CallOptions): Promise<number> {
    return this.#invalidate({}, signalOf("invalidateAll", options));
  }

  async #invalidate(selection: object, signal?: Signal): Promise<number> {
    return (await this.writes.add(request("DELETE", this.#path, { body: selection }), "normal", signal)).removed;
  }

  #awaitInvalidations(signal?: Signal): Promise<void> {
    return this.writes.awaitEarlier(request("GET", this.#path), signal);
  }

  async #fill(entry: object, lease: object, compute: () => Promise<V>): Promise<V> {
    const renewing = setInterval(() => void this.#try("PUT", "lease", lease), LEASE_MS / 3);
    let isStored = false;
    try {
      const value = await compute();
      isStored = await this.#try("PUT", "entry", { ...entry, ...lease, value });
      return value;
    } finally {
      clearInterval(renewing);
      if (!isStored) await this.#release(lease);
    }
  }

  /** Sends one lookup that waits. If the node is too busy, it answers at once, and this call pauses instead. */
  async #waitFor(key: string, deadline: number, signal: Signal): Promise<any> {
    const until = Math.min(deadline, performance.now() + Math.min(LEASE_MS, this.nodes.timeoutMs / 2));
    const leftMs = () => Math.max(0, Math.ceil(until - performance.now()));
    const lookUp = (waitMs: number) => this.#lookUp(key, waitMs, signal);
    const answer = await this.nodes.limits.waits.others.turn(leftMs(), signal, lookUp).catch((error) => {
      if (isCrowded(error)) return { state: "busy" };
      throw error;
    });
    const pauseMs = PAUSE_MS_MIN + Math.random() * (PAUSE_MS_MAX - PAUSE_MS_MIN);
    if (answer.state === "busy") await sleep(Math.min(pauseMs, leftMs()), signal);
    return answer;
  }

  async #lookUp(key: string, waitMs: number, signal?: Signal): Promise<any> {
    signal?.throwIfAborted();
    const lookup = request("POST", `${this.#path}/lookup`, { body: { key, lease_ms: LEASE_MS, wait_ms: waitMs } });
    lookup.lane = waitMs ? "none" : "calls";
    lookup.undo = async (answer) => {
      if (answer?.state === "fill") await this.#release({ key, lease: answer.lease });
    };
    // Only this node knows the running computation. Another node would start a second one.
    return (await this.nodes.ask(lookup, this.session, waitMs > 0, signal)).body;
  }

  /** Makes one short attempt, because the caller waits for its error, and no other node knows the lease. */
  async #release(lease: object): Promise<void> {
    const [node, release] = [this.nodes.current, request("DELETE", `${this.#path}/lease`, { body: lease })];
    await this.nodes.send(node, release, undefined, Math.min(this.nodes.timeoutMs, RELEASE_MS_MAX)).catch((error) => {
      this.nodes.warn(`DELETE ${release.path} failed: ${error.message}`);
      if (!(error instanceof Refused)) this.nodes.leave(node);
    });
  }

  async #try(method: string, part: string, body: object): Promise<boolean> {
    try {
      await this.#call(method, part, { body });
      return true;
    } catch (error) {
      if (!(error instanceof FolkmootError)) throw error;
      this.nodes.warn(`${method} ${this.#path}/${part} failed: ${error.message}`);
      return false;
    }
  }

  async #call(method: string, part: string, options: RequestOptions): Promise<any> {
    const call = request(method, `${this.#path}/${part}`, options);
    if (part === "lease") call.lane = "leases";
    return (await this.nodes.ask(call, this.session, false, options.signal)).body;
  }
}

/** Returns the value as a node will, so that a program behaves the same after a miss and after a hit. */
function asHit<V>(value: V): V {
  return normalized(parse(stringify(value) ?? "null")) as V;
}

function normalized(value: unknown): unknown {
  if (typeof value === "bigint" && (value < -(2n ** 63n) || value >= 2n ** 64n)) {
    throw new TypeError("the cache would round an integer of more than 64 bits: store it as a string");
  }
  if (typeof value !== "object" || value === null) return value;
  if (Array.isArray(value)) return value.map(normalized);
  const entries = Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1));
  return Object.fromEntries(entries.map(([key, member]) => [key, normalized(member)]));
}

function entryOf(key: string, options: EntryOptions): object {
  return { key, ttl_ms: options.ttlMs, tags: options.tags, replicate: options.replicate };
}
