// The writes that have no result yet, in the order in which they are sent.

import { QueueFull, Refused } from "./errors.js";
import type { Priority } from "./messages.js";
import type { Request } from "./nodes.js";
import { SharedRequest } from "./shared.js";

const PRIORITIES: Priority[] = ["urgent", "high", "normal", "low"];
/** The size limit for the bodies of all queued writes. It is twice the largest request that a node accepts. */
export const BYTES_MAX = 16 << 20;

/** The most urgent priority has the rank 0. Throws for anything that is not a priority. */
export function rankOf(priority: Priority): number {
  const rank = PRIORITIES.indexOf(priority);
  if (rank < 0) throw new TypeError(`"${priority}" is not a priority: choose "low", "normal", "high" or "urgent"`);
  return rank;
}

export class Write {
  readonly result: Promise<any>;
  /** Resolves when the write has left the backlog. After an abort, that can be later than its result. */
  readonly ended: Promise<void>;
  readonly bytes: number;
  end!: () => void;
  resolve!: (body: unknown) => void;
  reject!: (error: unknown) => void;
  private document?: string;
  private names?: string[];

  constructor(readonly request: Request) {
    this.result = new Promise((resolve, reject) => ([this.resolve, this.reject] = [resolve, reject]));
    this.ended = new Promise((resolve) => (this.end = resolve));
    this.bytes = request.body?.length ?? 0;
    this.document = /^\/v1\/docs\/[^?]*/.exec(request.path)?.[0];
  }

  /** The names of the documents that it changes. It is empty if the client cannot tell. */
  get documents(): string[] {
    return (this.names ??= documentsOf(this.request));
  }

  sharesDocument(other: Write): boolean {
    return this.document !== undefined && this.document === other.document;
  }
}

export class Backlog {
  /** The writes that a node may have received. No other write can overtake or displace them. */
  sent = new Set<Write>();
  private lanes = PRIORITIES.map(() => new Set<Write>());
  private bytes = 0;

  constructor(private writesMax: number) {}

  get length(): number {
    return this.lanes.reduce((sum, lane) => sum + lane.size, 0);
  }

  *all(): Generator<Write> {
    for (const lane of this.lanes) yield* lane;
  }

  has(write: Write): boolean {
    return this.lanes.some((lane) => lane.has(write));
  }

  /** The backlog must not be empty. */
  first(): Write {
    return this.all().next().value;
  }

  /**
   * Returns the request for the first write. With `mayShare`, it also has the next writes of the same priority, as far
   * as they fit. Marks these writes as sent.
   */
  sendNext(mayShare: boolean): Request {
    const [first, shared] = [this.first(), new SharedRequest()];
    const lane = this.lanes.find((it) => it.has(first))!;
    this.sent = new Set([first]);
    for (const write of mayShare && lane.size > 1 ? lane : []) {
      if (!shared.add(write.request)) break;
      this.sent.add(write);
    }
    return this.sent.size > 1 ? shared.finish() : first.request;
  }

  add(write: Write, priority: Priority): void {
    const rank = rankOf(priority);
    const lane = this.lanes[rank]!;
    if (write.bytes > BYTES_MAX) {
      const detail = `this write has ${write.bytes} bytes, and a node accepts at most ${BYTES_MAX / 2}: split the data`;
      throw new Refused(413, { type: "urn:folkmoot:problem:body-too-large", detail });
    }
    this.makeRoom(write, priority);
    // Earlier writes of the same document go first. Otherwise the older value would win.
    for (const lower of this.lanes.slice(rank + 1)) {
      for (const earlier of lower) if (write.sharesDocument(earlier) && lower.delete(earlier)) lane.add(earlier);
    }
    lane.add(write);
    this.bytes += write.bytes;
  }

  remove(write: Write): Write {
    for (const lane of this.lanes) lane.delete(write);
    this.bytes -= write.bytes;
    this.sent.delete(write);
    write.end();
    return write;
  }

  /** Displaces the newest writes of the priority `low`, but only if that makes enough room. */
  private makeRoom(write: Write, priority: Priority): void {
    if (this.length < this.writesMax && this.bytes + write.bytes <= BYTES_MAX) return;
    const low = priority === "low" ? [] : [...this.lanes.at(-1)!];
    const spare = low.filter((other) => !this.sent.has(other) && !write.sharesDocument(other));
    const displaced: Write[] = [];
    let bytes = this.bytes + write.bytes;
    while (this.length - displaced.length >= this.writesMax || bytes > BYTES_MAX) {
      const other = spare.pop();
      if (!other) {
        throw new QueueFull(
          `${this.length} writes with ${this.bytes} bytes wait for a node, and the limits are ${this.writesMax} ` +
            `writes and ${BYTES_MAX} bytes. This write was not queued: call flush() first`,
        );
      }
      displaced.push(other);
      bytes -= other.bytes;
    }
    for (const other of displaced) {
      this.remove(other).reject(new QueueFull("this write was not sent: a write of a higher priority took its place"));
    }
  }
}

/** The names of the documents that a write changes, as far as the client can tell. */
export function documentsOf({ path, body }: Request): string[] {
  const route = path.split("?")[0]!;
  try {
    if (route.startsWith("/v1/docs/")) return [decodeURIComponent(route.slice("/v1/docs/".length))];
    const writes = route === "/v1/batch" ? JSON.parse(new TextDecoder().decode(body)).writes : [];
    return writes.map((write: any) => `${write.collection}/${write.id}`);
  } catch {
    // The node refuses such a write.
    return [];
  }
}
