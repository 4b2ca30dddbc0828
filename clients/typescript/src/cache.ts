// The cache of a node: the results of slow tools.

import { FolkmootError, Refused } from "./errors.js";
import { type Nodes, type RequestOptions, request, segment } from "./nodes.js";
import { checkOptions } from "./options.js";
import type { Session } from "./retry.js";
import type { Writes } from "./writes.js";

/** The lease for a computation, and the longest wait of one lookup. */
const LEASE_MS = 10_000;
/** At most this many lookups of a client wait at a node. */
const WAITING_MAX = 32;

export interface Hit<V = unknown> {
  value: V;
  tags: string[];
  ageMs: number;
  expiresInMs: number;
}

export interface EntryOptions {
  /** The default is the node's setting `cache_ttl`. */
  ttlMs?: number;
  tags?: string[];
  /** If true, all nodes get a copy. */
  replicate?: boolean;
}

/** Limits the waiting lookups of one client, because a node refuses a lookup if too many wait. */
export class Waiters {
  #running = new Map<string, Promise<unknown>>();

  /** Each name takes at most one place, so that a popular key does not delay the others. */
  async inTurn<T>(name: string, lookUp: () => Promise<T>): Promise<T> {
    while (this.#running.has(name) || this.#running.size >= WAITING_MAX) {
      await (this.#running.get(name) ?? Promise.race(this.#running.values()));
    }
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
  async get(key: string): Promise<Hit<V> | undefined> {
    try {
      const hit = await this.#call("GET", "entry", { params: { key } });
      return { value: hit.value, tags: hit.tags, ageMs: hit.age_ms, expiresInMs: hit.expires_in_ms };
    } catch (error) {
      if (error instanceof Refused && error.code === "not-found") return undefined;
      throw error;
    }
  }

  /** Stores a JSON value at the current node. */
  async put(key: string, value: V, options: EntryOptions = {}): Promise<void> {
    await this.#call("PUT", "entry", { body: { ...entryOf("put", key, options), value } });
  }

  /**
   * Returns the cached value, or computes and stores it. Other callers at this node wait for the computation.
   * The value must be JSON. If the node does not store it, the client warns and returns the value.
   */
  async getOrCompute(key: string, compute: () => Promise<V>, options: EntryOptions = {}): Promise<V> {
    const entry = entryOf("getOrCompute", key, options);
    const waitMs = Math.min(LEASE_MS, Math.round(this.nodes.timeoutMs / 2));
    let answer = await this.#lookUp(key, 0);
    while (answer.state === "busy") {
      answer = await this.waiters.inTurn(`${this.#path}/${key}`, () => this.#lookUp(key, waitMs));
    }
    if (answer.state === "hit") return answer.value;
    const lease = { key, lease: answer.lease };
    const renewing = setInterval(() => void this.#try("PUT", "lease", lease), LEASE_MS / 3);
    let isStored = false;
    try {
      const value = await compute();
      isStored = await this.#try("PUT", "entry", { ...entry, ...lease, value });
      return value;
    } finally {
      clearInterval(renewing);
      if (!isStored) await this.#try("DELETE", "lease", lease);
    }
  }

  /**
   * Invalidates one key, the entries with a tag, or all entries of the tool, on all nodes. The request is queued
   * behind your earlier writes. Its result counts the entries that the current node removed.
   */
  async invalidate(selection: { key?: string; tag?: string } = {}): Promise<number> {
    checkOptions("invalidate", selection, ["key", "tag"]);
    return (await this.writes.add(request("DELETE", this.#path, { body: selection }))).removed;
  }

  #lookUp(key: string, waitMs: number): Promise<any> {
    return this.#call("POST", "lookup", { body: { key, lease_ms: LEASE_MS, wait_ms: waitMs } });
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
    return (await this.nodes.ask(request(method, `${this.#path}/${part}`, options), this.session)).body;
  }
}

function entryOf(method: string, key: string, options: EntryOptions): object {
  checkOptions(method, options, ["ttlMs", "tags", "replicate"]);
  return { key, ttl_ms: options.ttlMs, tags: options.tags, replicate: options.replicate };
}
