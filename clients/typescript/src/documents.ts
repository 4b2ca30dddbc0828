import { stringify } from "./json.js";
import type { Priority } from "./messages.js";
import { segment } from "./nodes.js";

export type Fields = Record<string, unknown>;

export interface Document<F = Fields> {
  collection: string;
  id: string;
  fields: F;
  /** The concurrent values of each field that has a conflict. */
  siblings: Record<string, { value: unknown; dot: string; replica: string; at: number }[]>;
  /** Pass it as `ifMatch`, to write only if the document has not changed. */
  etag?: string;
  /** The quorum fields that may be out of date, because the node reaches no quorum. */
  stale?: string[];
}

export interface Neighbour<F = Fields> {
  /** The cosine similarity, from -1 to 1. */
  score: number;
  document: Document<F>;
}

export interface NearestOptions {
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
}

/** An edit of one field, as in `{ field: "attempts", incr: 1 }`. */
export type Operation = { field: string; key?: string } & (
  | { set: unknown }
  | { unset: true }
  | { incr: number }
  | { add: unknown }
  | { remove: unknown }
  | { splice: { at: number; delete?: number; insert?: string } }
);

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

export interface WriteOptions {
  ifMatch?: string;
  durability?: "memory" | "local" | `replicas:${number}`;
  /** Queued writes of a higher priority are sent first, but the writes of one document keep their order. */
  priority?: Priority;
}

/** The compact form of an embedding: little-endian 32-bit floats in Base64. */
export function pack(vector: Iterable<number>): string {
  const floats = Float32Array.from(vector);
  if (!floats.every(Number.isFinite)) throw new TypeError("the vector has NaN or infinity: compute it again");
  const bytes = new DataView(new ArrayBuffer(floats.byteLength));
  floats.forEach((float, at) => bytes.setFloat32(4 * at, float, true));
  return btoa(Array.from(new Uint8Array(bytes.buffer), (byte) => String.fromCharCode(byte)).join(""));
}

/** Runs the function of an update. An arrow function can return a part of its argument without meaning to. */
export async function changed<F extends object>(fields: F, change: (fields: F) => unknown): Promise<F> {
  const before = stringify(fields);
  const result = await change(fields);
  const isObject = (it: unknown): it is object => typeof it === "object" && it !== null;
  const hasResult = (it: unknown): boolean => it === result || (isObject(it) && Object.values(it).some(hasResult));
  if (!isObject(result) || Array.isArray(result) || hasResult(fields)) return fields;
  if (stringify(fields) === before) return result as F;
  throw new TypeError("the function of `update` has changed its argument, and returned another object: do only one");
}

export function pathOf(name: string): string {
  const [collection, ...id] = typeof name === "string" ? name.split("/") : [];
  if (!collection || !id.join("/")) {
    throw new TypeError(`the name of a document is \`collection/id\`, such as \`vms/vm-1\`, and not "${name}"`);
  }
  return `/v1/docs/${segment(collection)}/${id.map(encodeURIComponent).join("/")}`;
}
