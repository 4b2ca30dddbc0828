// Conflicts, history and knowledge. The results are the objects of the HTTP API, which `/openapi.json` describes.

import type { Client } from "./client.js";
import { pack, pathOf } from "./documents.js";
import { segment } from "./nodes.js";
import { checkOptions } from "./options.js";
import type { Warn } from "./retry.js";

export type ApiObject = Record<string, any>;

/** Give `choose` (the dot of a sibling), a new `value`, or a `resolver`. */
export interface Resolution {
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
export type KnowledgeOptions = { embedding?: Iterable<number> | string } & ApiObject;

/** The conflicts between concurrent writes. */
export class Conflicts {
  constructor(private client: Client) {}

  /** Yields each conflict with its `id`, `document`, `field` and `siblings`. */
  find(options: { collection?: string; status?: string; severity?: string } = {}): AsyncGenerator<ApiObject, void> {
    checkOptions("find", options, ["collection", "status", "severity"]);
    return pages(this.client, "/v1/conflicts", options);
  }

  /** Rejects with `Refused` if the conflict is over. The error says how it ended. */
  async get(id: string): Promise<ApiObject> {
    return this.client.request("GET", `/v1/conflicts/${segment(id)}`);
  }

  async resolve(id: string, resolution: Resolution): Promise<ApiObject> {
    checkOptions("resolve", resolution, ["choose", "value", "resolver", "criteria", "order", "by", "dryRun"]);
    const { dryRun, ...body } = resolution;
    return this.client.request("POST", `/v1/conflicts/${segment(id)}/resolve`, { body, params: { dry_run: dryRun } });
  }

  /** Undoes a decision, so that the conflict is open again. */
  async reopen(id: string, options: { by?: string } = {}): Promise<ApiObject> {
    return this.client.request("POST", `/v1/conflicts/${segment(id)}/reopen`, { body: options });
  }

  /** Writes an overruled value again. */
  async undo(id: string, options: { dot?: string; by?: string } = {}): Promise<ApiObject> {
    return this.client.request("POST", `/v1/conflicts/${segment(id)}/undo`, { body: options });
  }
}

/** The past states of documents. A time is an age such as `-2h`, an ISO time, or the `dot` of a receipt. */
export class History {
  constructor(
    private client: Client,
    private warn: Warn,
  ) {}

  /** Yields the versions of a document, the newest first. Each has `at`, `by`, `fields` and `complete`. */
  versions(name: string): AsyncGenerator<ApiObject, void> {
    return pages(this.client, pathOf(name).replace("docs", "history"), {}, "before");
  }

  /** Yields the documents that differ between two times. `documents` is `vms/vm-1`, `vms/`, `vms/eu-*` or `*`. */
  async *diff(documents: string, from: string, to = "now"): AsyncGenerator<ApiObject, void> {
    const first = await this.client.request("GET", "/v1/diff", { params: { documents, from, to } });
    checkCoverage(first.from, this.warn);
    yield* first.items;
    // An age would mean another time for each page.
    const rest = { documents, from: first.from.at, to: to === "now" ? to : first.to.at, after: first.next };
    if (first.next) yield* pages(this.client, "/v1/diff", rest);
  }

  /** Writes the past values again, and deletes documents that were created since. Check `left_alone`. */
  async restore(documents: string, at: string, options: { dryRun?: boolean; force?: boolean } = {}) {
    checkOptions("restore", options, ["dryRun", "force"]);
    const body = { documents, at, dry_run: options.dryRun, force: options.force };
    return this.client.request<ApiObject>("POST", "/v1/restore", { body });
  }
}

/** The statements that agents share. */
export class Knowledge {
  constructor(private client: Client) {}

  /** Adds an item. The result has its `id` and the `findings`. */
  async add(type: string, content: string, fields: KnowledgeOptions = {}): Promise<ApiObject> {
    return this.client.write("POST", "/v1/knowledge", { body: statement(type, content, fields) });
  }

  /** Yields the items that match filters such as `type`, `source` and `text`. */
  find(filters: ApiObject = {}): AsyncGenerator<ApiObject, void> {
    return pages(this.client, "/v1/knowledge", filters);
  }

  /** Compares a text with the items of its type, and adds nothing. The result has the `findings`. */
  async similar(type: string, content: string, options: KnowledgeOptions = {}): Promise<ApiObject> {
    return this.client.request("POST", "/v1/knowledge/similar", { body: statement(type, content, options) });
  }
}

/** Yields the items of all pages of a list. */
export async function* pages(client: Client, path: string, first: ApiObject, cursor = "after") {
  const params = { ...first };
  do {
    const page = await client.request<{ items: any[]; next: string | null }>("GET", path, { params });
    yield* page.items;
    params[cursor] = page.next;
  } while (params[cursor] != null);
}

export function checkCoverage(coverage: ApiObject | undefined, warn: Warn): void {
  if (coverage?.complete === false) {
    warn(`the history of this node is incomplete at ${coverage.at}, so the answer may be wrong`);
  }
}

function statement(type: string, content: string, { embedding, ...rest }: KnowledgeOptions): ApiObject {
  return { ...rest, type, content, embedding: typeof embedding === "object" ? pack(embedding) : embedding };
}
