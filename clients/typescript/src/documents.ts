import type { LockGrant } from "./locks.js";
import type { Priority } from "./messages.js";
import { type CallOptions, segment } from "./nodes.js";

export type Fields = Record<string, unknown>;

export interface Document<F = Fields> {
  collection: string;
  id: string;
  fields: F;
  /** The concurrent values of each field that has a conflict. */
  siblings: Record<string, { value: unknown; dot: string; replica: string; at: number }[]>;
  /**
   * Pass it as `ifMatch`, to write only if the document has not changed. It is empty for a past version, and a write
   * then rejects with a `TypeError`.
   */
  etag: string;
  /** The quorum fields that may be out of date, because the node reaches no quorum. */
  stale?: string[];
  /** The fields that nobody has written within their `ttl_ms`. They keep their last values. */
  expired_fields?: string[];
  /** True if a field has expired. Absent if no field has a `ttl_ms`, and in the events of a subscription. */
  expired?: boolean;
  /** The fields that no schema declares. */
  inferred?: string[];
}

export interface Neighbour<F = Fields> {
  /** The cosine similarity, from -1 to 1. */
  score: number;
  document: Document<F>;
}

export interface NearestOptions extends CallOptions, UnderLock {
  /** The default is `embedding`. */
  field?: string;
  /** The default is 10. */
  limit?: number;
  prefix?: string;
  where?: string;
  select?: string;
}

export interface Receipt {
  /** The id of the write. It may be null if nothing had to change. */
  dot: string | null;
  clock: string;
  durability: string;
  /** True if a put was too large to write all its values again, so that a concurrent deletion wins over it. */
  put_as_edit?: boolean;
  /** The number of quorum decisions about the document so far. Absent unless a quorum has decided this write. */
  version?: number;
}

/** An edit of one field, as in `{ field: "attempts", incr: 1 }`. */
export type Operation = { field: string; key?: string } & (
  | { set: unknown }
  | { unset: true }
  | { incr: number | bigint }
  | { add: unknown }
  | { remove: unknown }
  | { splice: Splice }
);

/** Replaces a part of a text. */
export interface Splice {
  at: number;
  delete?: number;
  insert?: string;
  /** What `at` and `delete` count. The default is `utf-16`, as in the indexes of a JavaScript string. */
  unit?: "utf-16" | "code-points" | "utf-8";
}

/** A node counts code points unless a splice names its unit, which would garble a text after an emoji. */
export function withUnit<T extends Operation | PatchStep>(step: T): T {
  const { splice } = Object(step);
  return splice ? { ...step, splice: { ...splice, unit: splice.unit ?? "utf-16" } } : step;
}

/** One write of a batch. A patch has either `fields` to merge, or `ops`. */
export interface BatchWrite {
  op: "put" | "patch" | "delete";
  collection: string;
  id: string;
  fields?: object;
  ops?: Operation[];
  /** The `etag` that the document must have. */
  if_match?: string;
  upsert?: boolean;
  diff?: boolean;
}

/** A step of a JSON Patch (RFC 6902), as in `{ op: "test", path: "/left", value: 3 }`. */
export interface PatchStep {
  op: "test" | "add" | "replace" | "remove" | "move" | "copy";
  path: string;
  value?: unknown;
  from?: string;
}

export interface PatchOptions extends Omit<WriteOptions, "durability"> {
  /** `quorum` changes quorum fields. Such a patch is never repeated, and fails while there is no quorum. */
  durability?: WriteOptions["durability"] | "quorum";
  /** With `quorum`: the fencing token, if you hold the lock of the document. */
  token?: number;
  upsert?: boolean;
  diff?: boolean;
}

export interface UnderLock {
  /** The grants of the locks that protect this call. A browser needs it, whereas Node knows which handlers run. */
  under?: LockGrant | LockGrant[];
}

export interface WriteOptions extends CallOptions, UnderLock {
  ifMatch?: string;
  durability?: "memory" | "local" | `replicas:${number}`;
  /** Queued writes of a higher priority are sent first, but the writes of one document keep their order. */
  priority?: Priority;
}

export interface IncrOptions extends WriteOptions {
  /** The counter is this key of the map in the field. */
  key?: string;
}

/** The compact form of an embedding: little-endian 32-bit floats in Base64. */
export function pack(vector: Iterable<number>): string {
  const floats = Float32Array.from(vector);
  if (!floats.every(Number.isFinite)) throw new TypeError("the vector has NaN or infinity: compute it again");
  const bytes = new DataView(new ArrayBuffer(floats.byteLength));
  floats.forEach((float, at) => bytes.setFloat32(4 * at, float, true));
  return btoa(Array.from(new Uint8Array(bytes.buffer), (byte) => String.fromCharCode(byte)).join(""));
}

/** Only `undefined` means that a write has no condition. That is why the `etag` of a document is never undefined. */
export function checkCondition(name: string, etag: unknown): void {
  if (etag !== "" && etag !== null) return;
  throw new TypeError(
    `\`${name}\` is empty, so nothing was written. A past version has no \`etag\`, and neither has an event from a ` +
      "node of 0.5: read the document with `get`",
  );
}

export function pathOf(name: string): string {
  const [collection, ...id] = typeof name === "string" ? name.split("/") : [];
  if (!collection || !id.join("/")) {
    throw new TypeError(`the name of a document is \`collection/id\`, such as \`vms/vm-1\`, and not "${name}"`);
  }
  return `/v1/docs/${segment(collection)}/${id.map(encodeURIComponent).join("/")}`;
}
