// Conflicts, history, knowledge and schemas. The results are the objects that `/openapi.json` describes.

import type { Client } from "./client.js";
import { type Receipt, type WriteOptions, pack, pathOf } from "./documents.js";
import { type CallOptions, segment } from "./nodes.js";
import { checkOptions, signalOf, splitSignal } from "./options.js";
import type { Warn } from "./retry.js";

export type ApiObject = Record<string, any>;

/** Give `choose` (the dot of a sibling), a new `value`, or a `resolver`. */
export interface Resolution extends CallOptions {
  choose?: string;
  value?: unknown;
  resolver?: string;
  /** For the resolver `prioritize`. */
  criteria?: string[];
  order?: string[];
  by?: string;
  dryRun?: boolean;
}

/** docs/fleet/knowledge.md lists the further members, such as `source` and `confidence`. */
export type KnowledgeOptions = { embedding?: Iterable<number> | string } & CallOptions & ApiObject;

/** The conflicts between concurrent writes. */
export class Conflicts {
  constructor(private client: Client) {}

  /** Yields each conflict with its `id`, `document`, `field` and `siblings`. */
  find(
    options: CallOptions & { collection?: string; status?: string; severity?: string } = {},
  ): AsyncGenerator<ApiObject, void> {
    checkOptions("find", options, ["collection", "status", "severity", "signal"]);
    return pages(this.client, "/v1/conflicts", options);
  }

  /** Rejects with `Refused` if the conflict is over. The error says how it ended. */
  async get(id: string, options?: CallOptions): Promise<ApiObject> {
    return this.client.request("GET", `/v1/conflicts/${segment(id)}`, { signal: signalOf("get", options) });
  }

  async resolve(id: string, resolution: Resolution): Promise<ApiObject> {
    checkOptions("resolve", resolution, ["choose", "value", "resolver", "criteria", "order", "by", "dryRun", "signal"]);
    const { dryRun, signal, ...body } = resolution;
    const params = { dry_run: dryRun };
    return this.client.request("POST", `/v1/conflicts/${segment(id)}/resolve`, { body, params, signal });
  }

  /** Undoes a decision, so that the conflict is open again. */
  async reopen(id: string, options: CallOptions & { by?: string } = {}): Promise<ApiObject> {
    const { signal, rest: body } = splitSignal("reopen", options);
    return this.client.request("POST", `/v1/conflicts/${segment(id)}/reopen`, { body, signal });
  }

  /** Writes an overruled value again. */
  async undo(id: string, options: CallOptions & { dot?: string; by?: string } = {}): Promise<ApiObject> {
    const { signal, rest: body } = splitSignal("undo", options);
    return this.client.request("POST", `/v1/conflicts/${segment(id)}/undo`, { body, signal });
  }
}

/** The past states of documents. A time is an age such as `-2h`, an ISO time, or the `dot` of a receipt. */
export class History {
  constructor(
    private client: Client,
    private warn: Warn,
  ) {}

  /** Yields the versions of a document, the newest first. Each has `at`, `by`, `fields` and `complete`. */
  versions(name: string, options?: CallOptions): AsyncGenerator<ApiObject, void> {
    const signal = signalOf("versions", options);
    return pages(this.client, pathOf(name).replace("docs", "history"), { signal }, "before");
  }

  /** Yields the documents that differ between two times. `documents` is `vms/vm-1`, `vms/`, `vms/eu-*` or `*`. */
  async *diff(documents: string, from: string, to = "now", options?: CallOptions): AsyncGenerator<ApiObject, void> {
    if (typeof to !== "string") throw new TypeError('`diff` takes two times before its options, such as "-1h", "now"');
    const signal = signalOf("diff", options);
    const first = await this.client.request("GET", "/v1/diff", { params: { documents, from, to }, signal });
    checkCoverage(first.from, this.warn);
    yield* first.items;
    // An age would mean another time for each page.
    const rest = { documents, from: first.from.at, to: to === "now" ? to : first.to.at, after: first.next, signal };
    if (first.next) yield* pages(this.client, "/v1/diff", rest);
  }

  /** Writes the past values again, and deletes documents that were created since. Check `left_alone`. */
  async restore(documents: string, at: string, options: CallOptions & { dryRun?: boolean; force?: boolean } = {}) {
    checkOptions("restore", options, ["dryRun", "force", "signal"]);
    const body = { documents, at, dry_run: options.dryRun, force: options.force };
    return this.client.request<ApiObject>("POST", "/v1/restore", { body, signal: options.signal });
  }
}

/** The statements that agents share. */
export class Knowledge {
  constructor(
    private client: Client,
    private warn: Warn,
  ) {}

  /** Adds an item. The result has its `id` and the `findings`. */
  async add(type: string, content: string, fields: KnowledgeOptions = {}): Promise<ApiObject> {
    return this.client.write("POST", "/v1/knowledge", statement("add", type, content, fields));
  }

  /** Yields the items that match filters such as `type`, `source` and `text`. Warns if a search lacks vectors. */
  find(filters: ApiObject = {}): AsyncGenerator<ApiObject, void> {
    return pages(this.client, "/v1/knowledge", filters, "after", this.warn);
  }

  /** Compares a text with the items of its type, and adds nothing. The result has the `findings`. */
  async similar(type: string, content: string, options: KnowledgeOptions = {}): Promise<ApiObject> {
    return this.client.request("POST", "/v1/knowledge/similar", statement("similar", type, content, options));
  }
}

/** The types of the fields of each collection. These calls need the role `admin`. */
export class Schemas {
  constructor(private client: Client) {}

  /** Returns the `fields` and `rules` of a collection, and their `origin`: `declared`, `builtin` or `inferred`. */
  async get(collection: string, options?: CallOptions): Promise<ApiObject> {
    return this.client.request("GET", `/v1/schemas/${segment(collection)}`, { signal: signalOf("get", options) });
  }

  /** Yields the declared and the built-in schemas, each with its `collection`. */
  find(options?: CallOptions): AsyncGenerator<ApiObject, void> {
    return pages(this.client, "/v1/schemas", { signal: signalOf("find", options) });
  }

  /**
   * Declares a schema, such as `{ fields: { visits: { type: "counter" } } }`. The write is queued like any other.
   * Without `force`, it is refused if it would delete documents, or if many would begin to break a rule.
   */
  async put(collection: string, schema: object, options: SchemaOptions = {}): Promise<Receipt> {
    checkOptions("put", options, ["force", "durability", "signal"]);
    const { signal, ...params } = options;
    return this.client.write("PUT", `/v1/schemas/${segment(collection)}`, { body: schema, params, signal });
  }

  /** Counts the documents that a schema would leave `deleted` or `broken`, and changes nothing. */
  async check(collection: string, schema: object, options?: CallOptions): Promise<ApiObject> {
    const signal = signalOf("check", options);
    return this.client.request("POST", `/v1/schemas/${segment(collection)}/check`, { body: schema, signal });
  }
}

export interface SchemaOptions extends Pick<WriteOptions, "durability" | "signal"> {
  force?: boolean;
}

interface Page {
  items: any[];
  next: string | null;
  warning?: string;
}

/** Yields the items of all pages of a list. `options` has the parameters, and can have a `signal`. */
export async function* pages(
  client: Client,
  path: string,
  options: ApiObject,
  cursor = "after",
  warn?: Warn,
): AsyncGenerator<any, void> {
  const { signal, rest } = splitSignal<ApiObject>("find", options);
  const { under, ...params } = rest;
  do {
    const page = await client.request<Page>("GET", path, { params, signal, under });
    if (page.warning) warn?.(page.warning);
    for (const item of page.items) {
      signal?.throwIfAborted();
      yield item;
    }
    params[cursor] = page.next;
  } while (params[cursor] != null);
}

export function checkCoverage(coverage: ApiObject | undefined, warn: Warn): void {
  if (coverage?.complete === false) {
    warn(`the history of this node is incomplete at ${coverage.at}, so the answer may be wrong`);
  }
}

function statement(method: string, type: string, content: string, options: KnowledgeOptions) {
  checkOptions(method, options);
  const { embedding, signal, ...rest } = options;
  const body = { ...rest, type, content, embedding: typeof embedding === "object" ? pack(embedding) : embedding };
  return { body, signal };
}
