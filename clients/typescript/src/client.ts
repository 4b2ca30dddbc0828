/// <reference lib="esnext.disposable" preserve="true" />

import { Cache, Waiters } from "./cache.js";
import { limitsOfBrowser } from "./connections.js";
import { type Delivery, waitForDelivery } from "./delivery.js";
import type { Document, Fields, NearestOptions, Neighbour, Operation, Receipt, WriteOptions } from "./documents.js";
import type { BatchWrite, IncrOptions, PatchOptions, PatchStep, UnderLock } from "./documents.js";
import { checkCondition, pack, pathOf, withUnit } from "./documents.js";
import { OutcomeUnknown, Refused } from "./errors.js";
import { Capacity, Tasks, Vms, Workers } from "./fleet.js";
import { RELEASE_MS_MAX, endsWithin, unlessAborted } from "./holders.js";
import { Lock } from "./locks.js";
import { track } from "./marks.js";
import { Inbox, type InboxOptions, type Priority, type SendOptions, type Sent } from "./messages.js";
import type { Answer, CallOptions, Platform, Request, RequestOptions } from "./nodes.js";
import { Nodes, request, segment, socketUrl } from "./nodes.js";
import { Offline } from "./offline.js";
import { checkNoMore, checkOptions, signalOf, splitSignal } from "./options.js";
import { Queue } from "./queues.js";
import { Conflicts, History, Knowledge, Schemas, checkCoverage, pages } from "./resources.js";
import { type Backoff, Session } from "./retry.js";
import { type Change, type Frame, changes, events } from "./subscription.js";
import { Updater } from "./updates.js";
import { CLOSE_ADVICE, CLOSE_WAIT_MS, Writes } from "./writes.js";

export interface ClientOptions {
  /**
   * The URLs of the nodes. The default is the origin of the page. Node also takes a client string or `unix:PATH`, and
   * its default is `FOLKMOOT_API`, `FOLKMOOT_CONNECT`, or this host.
   */
  nodes?: string | string[];
  /** In Node, the default is `FOLKMOOT_TOKEN`. */
  token?: string;
  /** The number of writes that can wait for a node. The default is 1,000. */
  queueMax?: number;
  /**
   * The time to wait for a node that has everything that the client has read or written, while other nodes answer.
   * The default is 5 s.
   */
  failoverWaitMs?: number;
  /** If true, the client then continues with older data and warns. By default, the call rejects with `Behind`. */
  staleReads?: boolean;
  /** The time to wait for one answer. The default, 45 s, is longer than the timeouts of a node. */
  timeoutMs?: number;
  /** By default, the pauses start at 100 ms, and grow by the factor 1.5 up to 2 s. */
  backoff?: Partial<Backoff>;
  /** Gets a message while no node answers, and for each failed task. The default is `console.warn`. */
  onWarning?: (message: string) => void;
}

export const OPTIONS = [
  "nodes",
  "token",
  "queueMax",
  "failoverWaitMs",
  "staleReads",
  "timeoutMs",
  "backoff",
  "onWarning",
];

/** All clients of a page share it, and so its limits. */
const BROWSER: Platform = {
  // Libraries that wrap `fetch` copy its options, and would lose a getter such as `signal`.
  fetch: (url, { method, headers, body, signal, redirect, cache }) =>
    fetch(url, { method, headers, body, signal, redirect, cache }),
  // A browser does not say whether a failed request was sent.
  unsent: () => undefined,
  socket: (url) => new WebSocket(socketUrl(url)),
  needsLogin: true,
  hasUnixSockets: false,
  limits: limitsOfBrowser(),
};

/**
 * A client of one cluster. It connects when it needs to.
 *
 * Each write method adds the write to a queue at once, or rejects with `QueueFull`. Await its result to learn that
 * a node has saved the write. A later read waits for it in any case.
 */
export class Client {
  #nodes: Nodes;
  #offline: Offline;
  #session: Session;
  #writes: Writes;
  #waiters = new Waiters();
  readonly conflicts: Conflicts = new Conflicts(this);
  readonly history: History = new History(this, (message) => this.#nodes.warn(message));
  readonly knowledge: Knowledge = new Knowledge(this, (message) => this.#nodes.warn(message));
  readonly schemas: Schemas = new Schemas(this);
  readonly tasks: Tasks;
  readonly workers: Workers;
  readonly capacity: Capacity;
  readonly vms: Vms;

  constructor(options: ClientOptions = {}, platform = BROWSER) {
    checkOptions("new Client", options, OPTIONS);
    const { nodes = location.origin, queueMax = 1_000, failoverWaitMs = 5_000, timeoutMs = 45_000 } = options;
    checkOptions("backoff", options.backoff ?? {}, ["firstMs", "factor", "maxMs"]);
    const { firstMs = 100, factor = 1.5, maxMs = 2_000 } = options.backoff ?? {};
    const warn = options.onWarning ?? ((message) => console.warn(`folkmoot: ${message}`));
    this.#nodes = new Nodes(platform, [nodes].flat(), options.token, { firstMs, factor, maxMs }, timeoutMs, warn);
    this.#session = new Session(failoverWaitMs, options.staleReads ?? false);
    this.#writes = new Writes(this.#nodes, this.#session, queueMax);
    this.#offline = new Offline(this.#nodes, this.#writes.session);
    this.tasks = new Tasks(this, this.#session, this.#writes, this.#offline);
    this.capacity = new Capacity(this, this.#nodes);
    this.workers = new Workers(this, this.#nodes);
    this.vms = new Vms(this, this.#nodes);
    platform.attach?.(this.#nodes.closing);
  }

  /**
   * Reads the document `collection/id`. Returns undefined if it does not exist. `at` is a past time, as in `-2h`.
   * With the consistency `quorum`, the node first asks the voters for the newest values of the quorum fields.
   * With `local`, the read does not wait for your queued writes.
   */
  async get<F = Fields>(
    name: string,
    options: CallOptions & UnderLock & { at?: string; consistency?: "session" | "local" | "quorum" } = {},
  ): Promise<Document<F> | undefined> {
    checkOptions("get", options, ["at", "consistency", "under", "signal"]);
    const { signal, under, ...params } = options;
    try {
      const read = request("GET", pathOf(name), { params });
      const { body, headers } = await this.#ask(read, { signal, under }, params.consistency !== "local");
      checkCoverage(body.coverage, this.#nodes.warn);
      return { ...body, etag: headers.get("etag") ?? body.etag ?? "" };
    } catch (error) {
      if (error instanceof Refused && error.code === "not-found") return undefined;
      throw error;
    }
  }

  /**
   * Reads the documents that match a filter, such as `host == "ash"`, page by page. It warns if the node has left out a
   * document, because the filter failed for it.
   */
  async *find<F = Fields>(
    collection: string,
    options: CallOptions & UnderLock & { where?: string; prefix?: string; sort?: string } = {},
  ): AsyncGenerator<Document<F>, void> {
    checkOptions("find", options, ["where", "prefix", "sort", "under", "signal"]);
    const items = pages(this, `/v1/docs/${segment(collection)}`, options, "after", this.#nodes.warn);
    for await (const item of items) yield { ...item, collection };
  }

  /**
   * Finds the documents whose embeddings are most similar to `vector`. If the node has an embedding model, you can
   * pass `{ text }` instead. A warning of the node goes to `onWarning`.
   */
  async nearest<F = Fields>(
    collection: string,
    vector: Iterable<number> | string | { text: string },
    options: NearestOptions = {},
  ): Promise<Neighbour<F>[]> {
    checkOptions("nearest", options, ["field", "limit", "prefix", "where", "select", "under", "signal"]);
    const wanted = typeof vector === "string" ? { vector } : "text" in vector ? vector : { vector: pack(vector) };
    const { signal, under, ...query } = options;
    const body = { ...query, ...wanted };
    const path = `/v1/nearest/${segment(collection)}`;
    const { items, warning } = await this.request("POST", path, { body, signal, under });
    if (warning) this.#nodes.warn(warning);
    return items.map(({ score, ...item }: any) => ({ score, document: { ...item, collection } }));
  }

  /** Creates a document. Rejects with the code `precondition-failed` if the node has the document already. */
  async create(name: string, fields: object, options: Omit<WriteOptions, "ifMatch"> = {}): Promise<Receipt> {
    checkOptions("create", options, ["durability", "priority", "under", "signal"]);
    const { durability, priority, under, signal } = options;
    const headers = { "if-none-match": "*" };
    return this.write("PUT", pathOf(name), { body: fields, params: { durability }, headers, priority, under, signal });
  }

  /**
   * Reads a document, calls `change`, and writes only what it has changed. `change` edits the fields in place, or
   * returns all of them. Returns the new fields. Later writes of the document wait for the update.
   *
   * `change` runs again if the document has changed at the node meanwhile. Only that node checks this: updates at two
   * nodes can both succeed, and then merge. Rejects with the code `does-not-fit` if it changes a counter: use `incr`.
   */
  async update<F extends object = Record<string, any>>(
    name: string,
    change: (fields: F) => unknown,
    options: Omit<WriteOptions, "ifMatch"> = {},
  ): Promise<F> {
    checkOptions("update", options, ["durability", "priority", "under", "signal"]);
    if (typeof change !== "function") throw new TypeError("`update` takes a function. For new values, use `patch`");
    const path = pathOf(name);
    const marks = this.#writes.marks(options.under);
    const updater = new Updater(this.#nodes, this.#writes, path, change, options, marks);
    return track(marks, this.#writes.addUpdate(path, (call) => updater.run(call), options.priority, options.signal));
  }

  /**
   * Writes every field of a document, and removes the others. To change some fields, use `update` or `patch`.
   * With `diff`, it writes only the values that differ from those of the node.
   */
  async put(name: string, fields: object, options: WriteOptions & { diff?: boolean } = {}): Promise<Receipt> {
    checkOptions("put", options, ["ifMatch", "durability", "priority", "diff", "under", "signal"]);
    const { ifMatch, durability, priority, diff, under, signal } = options;
    const headers = { "if-match": ifMatch };
    const params = { durability, diff };
    return this.write("PUT", pathOf(name), { body: fields, params, headers, priority, under, signal });
  }

  /**
   * Changes some fields, as in `{ owner: "ada" }`. An array has operations, as in `[{ field: "n", incr: 1 }]`, or is a
   * JSON Patch. With the durability `quorum`, a `test` in a JSON Patch makes it a compare-and-set.
   */
  async patch(name: string, patch: Fields | Operation[] | PatchStep[], options: PatchOptions = {}): Promise<Receipt> {
    checkOptions("patch", options, ["ifMatch", "durability", "priority", "upsert", "diff", "token", "under", "signal"]);
    const { ifMatch, priority, under, signal, ...params } = options;
    const media = !Array.isArray(patch) ? "merge-patch" : "op" in Object(patch[0]) ? "json-patch" : "vnd.folkmoot.ops";
    const headers = { "content-type": `application/${media}+json`, "if-match": ifMatch };
    const body = Array.isArray(patch) ? patch.map(withUnit) : patch;
    return this.write("PATCH", pathOf(name), { body, params, headers, priority, under, signal });
  }

  /** Adds `by` to a counter. Concurrent increments add up. Creates the document and the counter if needed. */
  async incr(name: string, field: string, by: number | bigint = 1, options: IncrOptions = {}): Promise<Receipt> {
    if (typeof by !== "bigint" && !Number.isSafeInteger(by)) {
      throw new TypeError('`incr` takes an integer before its options, as in incr("stats/today", "visits", 1)');
    }
    return this.#edit("incr", name, field, by, options);
  }

  /** Adds one element to a set. Concurrent additions all stay. Creates the document and the set if needed. */
  add(name: string, field: string, element: unknown, options: WriteOptions = {}): Promise<Receipt> {
    return this.#edit("add", name, field, element, options);
  }

  /**
   * Removes one element from a set. The element stays if somebody adds it concurrently. Rejects with the code
   * `not-found` if the document does not exist.
   */
  remove(name: string, field: string, element: unknown, options: WriteOptions = {}): Promise<Receipt> {
    return this.#edit("remove", name, field, element, options);
  }

  async #edit(verb: "incr" | "add" | "remove", name: string, field: string, value: unknown, options: IncrOptions) {
    const names = ["ifMatch", "durability", "priority", "under", "signal"];
    checkOptions(verb, options, verb === "incr" ? [...names, "key"] : names);
    if (typeof field !== "string" || value === undefined) {
      throw new TypeError(`\`${verb}\` takes a document, a field and a value, as in ${verb}("jobs/7", "ports", 80)`);
    }
    const { key, ...rest } = options;
    const operation = { field, key, [verb]: value } as Operation;
    return this.patch(name, [operation], { ...rest, upsert: verb === "remove" ? undefined : true });
  }

  /**
   * Replaces `text.slice(at, at + deleteCount)` with `insert` in a `text` field. Concurrent edits of the text all stay.
   * The positions are JavaScript's indexes into the text that the node has now. Rejects with the code `does-not-fit` if
   * one is outside that text, or between the two halves of a character.
   */
  async splice(
    name: string,
    field: string,
    at: number,
    deleteCount: number,
    insert = "",
    options: WriteOptions = {},
  ): Promise<Receipt> {
    checkOptions("splice", options, ["ifMatch", "durability", "priority", "under", "signal"]);
    if (![at, deleteCount].every((it) => Number.isSafeInteger(it) && it >= 0) || typeof insert !== "string") {
      throw new TypeError('`splice` takes a position, a length and a text, as in splice("notes/a", "body", 4, 0, "x")');
    }
    return this.patch(name, [{ field, splice: { at, delete: deleteCount, insert } }], options);
  }

  async delete(name: string, options: WriteOptions = {}): Promise<Receipt> {
    checkOptions("delete", options, ["ifMatch", "durability", "priority", "under", "signal"]);
    const { ifMatch, durability, priority, under, signal } = options;
    const headers = { "if-match": ifMatch };
    return this.write("DELETE", pathOf(name), { params: { durability }, headers, priority, under, signal });
  }

  /** Applies up to 1,000 writes, all or none. If one is refused, `problem.index` of the error says which. */
  async batch(writes: readonly BatchWrite[], options: Omit<WriteOptions, "ifMatch"> = {}): Promise<Receipt> {
    checkOptions("batch", options, ["durability", "priority", "under", "signal"]);
    if (!Array.isArray(writes)) throw new TypeError('`batch` takes an array of { op: "put", collection, id, fields }');
    for (const write of writes) checkCondition("if_match", write?.if_match);
    const { durability, priority, under, signal } = options;
    const body = { writes: writes.map((it) => (Array.isArray(it?.ops) ? { ...it, ops: it.ops.map(withUnit) } : it)) };
    return this.write("POST", "/v1/batch", { body, params: { durability }, priority, under, signal });
  }

  /**
   * Yields `enter` for each document under `prefix`, such as `vms` or `vms/eu-`, then `synced`, then each change.
   * At `synced`, your documents show one state of a node. With `marks`, it comes again after each group of changes.
   * It continues after a broken connection, also at another node. It ends when `signal` aborts or the client is closed.
   * It throws `Unavailable` if the client has 1,000 open subscriptions already, or in a browser, if the page has 100.
   */
  subscribe<F = Fields>(
    prefix: string,
    options: { where?: string; marks?: boolean; signal?: AbortSignal } = {},
  ): AsyncGenerator<Change<F>, void> {
    checkOptions("subscribe", options, ["where", "marks", "signal"]);
    const marks = options.marks || undefined;
    return changes<F>(this.events({ kind: "docs", prefix, where: options.where, marks, signal: options.signal }));
  }

  /** Yields the raw events of any subscription, such as `{ kind: "conflicts" }`. You must handle `gap`. */
  events(options: { kind: string } & CallOptions & Fields, ...more: never[]): AsyncGenerator<Frame, void> {
    if (more.length) throw new TypeError('`events` takes the signal as an option: events({ kind: "alerts", signal })');
    const { signal, rest } = splitSignal("events", options);
    return events(this.#nodes, this.#session, rest, signal);
  }

  /** A lock of the cluster. Only its method `run` takes it. */
  lock(name: string, ...more: never[]): Lock {
    checkNoMore("lock", more, "lock(name).run(handler, options)");
    return new Lock(this.#nodes, name, this.#writes);
  }

  queue<P = unknown>(name: string, ...more: never[]): Queue<P> {
    checkNoMore("queue", more, "queue(name).work(handler, options)");
    return new Queue<P>(this, this.#writes, this.#offline, name);
  }

  cache<V = unknown>(tool: string, ...more: never[]): Cache<V> {
    checkNoMore("cache", more, "cache(tool).getOrCompute(key, compute, options)");
    return new Cache<V>(this.#nodes, this.#session, this.#writes, this.#waiters, tool);
  }

  /** Sends a message to a name, to `group:NAME`, or to `all`. */
  async send(to: string, body: unknown, options: SendOptions = {}): Promise<Sent> {
    checkOptions("send", options, ["from", "priority", "ttlMs", "id", "task", "signal"]);
    if (typeof to !== "string" || body === undefined) {
      throw new TypeError('`send` takes one receiver and a body, as in send("ash", "drain")');
    }
    const { ttlMs, signal, ...rest } = options;
    const message = { ...rest, to, body, ttl_ms: ttlMs };
    const { priority } = rest;
    const { id, dropped } = await this.write("POST", "/v1/messages", { body: message, priority, signal });
    return { id, dropped };
  }

  /** The messages to `name`, to its groups, and to all. */
  inbox<B = unknown>(name: string, options: InboxOptions = {}): Inbox<B> {
    return new Inbox<B>((subscribe, signal) => this.events({ ...subscribe, signal }), this.#writes, name, options);
  }

  /**
   * Sends any request of the HTTP API, and returns the answer. It is not queued, and is applied at most once. It waits
   * only for the earlier writes that can change its answer.
   */
  async request<T = any>(method: string, path: string, options: RequestOptions & UnderLock = {}): Promise<T> {
    checkOptions("request", options, ["body", "params", "headers", "under", "signal"]);
    return (await this.#ask(request(method, path, options), options)).body;
  }

  /** Queues any request that takes an idempotency key. */
  async write<T = any>(
    method: string,
    path: string,
    options: RequestOptions & UnderLock & { priority?: Priority } = {},
  ) {
    checkOptions("write", options, ["body", "params", "headers", "priority", "under", "signal"]);
    const marks = this.#writes.marks(options.under);
    return this.#writes.add(request(method, path, options), options.priority, options.signal, marks) as Promise<T>;
  }

  async #ask(unmarked: Request, { signal, under }: CallOptions & UnderLock, followsWrites = true): Promise<Answer> {
    const call = this.#writes.marked(unmarked, this.#writes.marks(under));
    if (followsWrites) await this.#writes.awaitEarlier(call, signal);
    return this.#nodes.ask(call, this.#session, false, signal);
  }

  /** The number of writes that have no result yet. */
  get queued(): number {
    return this.#writes.length;
  }

  /**
   * Forgets what the client has read and written, so that any node can answer again. Call this after `Behind` if older
   * data is better than none. Later reads may miss your earlier writes.
   */
  resetSession(): void {
    this.#session.reset();
  }

  /** Waits until each queued write has its result. An abort ends only the wait. */
  async flush(options?: CallOptions): Promise<void> {
    const signal = signalOf("flush", options);
    return unlessAborted(this.#writes.flush(), signal);
  }

  /**
   * Tells whether the work so far has reached the rest of the cluster, and waits up to `waitMs` for that.
   *
   * It covers the writes and the reports of this client, and all that its nodes have acknowledged, also before a
   * restart. Of several nodes, it leaves out those that do not answer. So before you wipe a host, ask with a client of
   * only its node. Rejects with `Unavailable` if no node answers. **Check `delivered`:** it is false if time runs out.
   */
  async delivery(options: CallOptions & { waitMs?: number } = {}): Promise<Delivery> {
    checkOptions("delivery", options, ["waitMs", "signal"]);
    return waitForDelivery(this.#nodes, this.#session, this.#writes, options.waitMs ?? 0, options.signal);
  }

  /**
   * Sends the queued writes, and closes the client. Workers give their tasks back, and locks are released.
   *
   * It gives up when no write has got its result for 10 s, or for `timeoutMs` if that is shorter. To wait through any
   * outage, await `flush` first. It rejects with `Unavailable` if some writes were not sent, and with `OutcomeUnknown`
   * if some may have been applied. A write that a node refuses has that error as its own result.
   *
   * It waits up to 5 s for the running handlers. If they take longer, the client stays open until they have ended.
   * An abort ends only the wait.
   */
  async close(options?: CallOptions): Promise<void> {
    const signal = signalOf("close", options);
    const patienceMs = Math.min(CLOSE_WAIT_MS, this.#nodes.timeoutMs);
    const stopped = this.#nodes.holders.stop();
    const closed = stopped.then(() => this.#writes.close(patienceMs));
    // The caller may have left by the time that this fails.
    closed.catch((loss) => this.#nodes.warn(loss.message));
    await unlessAborted(this.#awaitClose(stopped, closed, patienceMs), signal);
  }

  /** Closes the client at the end of a block with `await using`. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #awaitClose(stopped: Promise<void>, closed: Promise<void>, patienceMs: number): Promise<void> {
    const hasStopped = await endsWithin(stopped, RELEASE_MS_MAX);
    const isStuck = !hasStopped && !(await endsWithin(this.#writes.flush(), patienceMs));
    if (this.#nodes.holders.isEmpty) return closed;
    if (!isStuck) return;
    throw new OutcomeUnknown(`a handler still runs, and ${this.queued} writes still wait for a node. ${CLOSE_ADVICE}`);
  }
}
