// Packs several writes into one request, and unpacks their results.

import type { Receipt } from "./documents.js";
import { type FolkmootError, OutcomeUnknown, refusal } from "./errors.js";
import { encode, stringify } from "./json.js";
import { LOCK_HEADER } from "./marks.js";
import type { Request } from "./nodes.js";

export const SHARED_PATH = "/v1/writes";
/** The limits of a node for a shared request, and for each of its writes. */
const [WRITES_MAX, BYTES_MAX, WRITE_BYTES_MAX] = [256, 64 << 10, 16 << 10];
const LINE_BREAK = 10;

/** Any other parameter or header may make a write wait for something that the others do not need. */
const HEADERS = ["content-type", "if-match", "if-none-match", LOCK_HEADER];
const ROUTE = /^((PUT|PATCH|DELETE) \/v1\/docs\/[\w.~/%!*'()-]+|POST \/v1\/(batch|messages))(\?|$)/;
const PUSH = /^POST \/v1\/(queues|tasks)\/[\w.~%!*'()-]+$/;
const PARAMETER = /^(durability=(memory|local|replicas%3A\d+)|(upsert|diff)=(true|false))$/;

/** Null means that the write was not applied, and needs a request of its own. */
export type Result = Receipt | FolkmootError | null;

/** A shared request while it is being filled. */
export class SharedRequest {
  private durability?: string;
  private locks?: string;
  private lines: Uint8Array[] = [];
  private bytes = 0;

  /** Returns false if the write does not fit, has another durability or other locks, or needs a request of its own. */
  add(write: Request): boolean {
    const { method, path, body = new Uint8Array() } = write;
    const { [LOCK_HEADER]: locks = "", ...headers } = write.headers;
    const durability = durabilityOf(write);
    if (!durability || durability !== (this.durability ??= durability)) return false;
    if (locks !== (this.locks ??= locks)) return false;
    const head = encode(JSON.stringify({ method, path, ...headers }));
    const bytes = this.bytes + head.length + body.length + 2;
    if (this.lines.length === 2 * WRITES_MAX || bytes > BYTES_MAX) return false;
    this.lines.push(head, body);
    this.bytes = bytes;
    return true;
  }

  finish(): Request {
    const body = new Uint8Array(this.bytes).fill(LINE_BREAK);
    let at = 0;
    for (const line of this.lines) {
      body.set(line, at);
      at += line.length + 1;
    }
    const headers = { "content-type": "application/x-ndjson", ...(this.locks && { [LOCK_HEADER]: this.locks }) };
    return { method: "POST", path: `${SHARED_PATH}?durability=${this.durability}`, body, headers };
  }
}

/** The results of the first writes. The node has not tried the others. */
export function resultsOf(body: any): Result[] {
  if (!Array.isArray(body?.results)) {
    throw new OutcomeUnknown("the answer has no `results`: check that each URL leads to a Folkmoot node");
  }
  const ofAll = { clock: body.clock, durability: body.durability };
  return body.results.map((result: any): Result => {
    if (result?.problem) return refusal(result.problem.status, stringify(result.problem));
    return result && Object.assign(result, ofAll);
  });
}

/** Decides whether the next request is shared. */
export class Sharing {
  /** True if the node of the ticket takes shared requests. */
  isOffered = false;
  /** This many writes must first travel alone. */
  alone = 0;
  /** It grows while shared requests achieve no more than separate ones, for example because all writes are slow. */
  private backoff = 0;

  note(results: Result[]): void {
    const hasPaidOff = results.filter(Boolean).length > 1;
    this.backoff = hasPaidOff ? 0 : Math.min(2 * this.backoff + 1, WRITES_MAX);
    this.alone = Math.max(this.backoff, Number(results.includes(null)));
  }
}

function durabilityOf({ method, path, headers, body }: Request): string | undefined {
  const parameters = path.includes("?") ? path.slice(path.indexOf("?") + 1).split("&") : [];
  const route = `${method} ${path}`;
  if (!(ROUTE.test(route) || PUSH.test(route)) || (body?.length ?? 0) >= WRITE_BYTES_MAX) return undefined;
  if (!parameters.every((it) => PARAMETER.test(it))) return undefined;
  if (!Object.keys(headers).every((it) => HEADERS.includes(it))) return undefined;
  return /[?&]durability=([^&]+)/.exec(path)?.[1] ?? "local";
}
