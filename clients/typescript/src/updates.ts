// Runs the function of an update, and writes only what it has changed.
//
// The comparison happens here, and not at the node, because only the client knows which differences come from its
// language and which from the function. JavaScript, for example, cannot tell 20.0 from 20.

import type { Fields, PatchStep, WriteOptions } from "./documents.js";
import { Refused, Unavailable } from "./errors.js";
import { endsWithin, unlessAborted } from "./holders.js";
import { parse, stringify } from "./json.js";
import type { Mark } from "./marks.js";
import { type Nodes, request } from "./nodes.js";
import { type QueuedCall, detectsNesting } from "./ordering.js";
import { sleep } from "./scopes.js";
import type { Writes } from "./writes.js";

/** An update fails if other writers get in its way this many times. */
const ATTEMPTS_MAX = 100;

export class Updater<F extends object> {
  constructor(
    private nodes: Nodes,
    private writes: Writes,
    private path: string,
    private change: (fields: F) => unknown,
    private options: Omit<WriteOptions, "ifMatch">,
    /** An update can write after the end of the handler that has queued it. */
    private marks: Mark[],
  ) {}

  async run(call: QueuedCall): Promise<F> {
    const { signal } = this.options;
    await unlessAborted(this.writes.flushBacklog(), signal);
    for (let attempt = 1; ; attempt++) {
      const read = this.writes.marked(request("GET", this.path), this.marks);
      const { body, headers } = await this.nodes.ask(read, this.writes.session, false, signal);
      const before = asJson(body.fields);
      const parts = objectsIn(body.fields);
      call.isChanging = true;
      const returned = await unlessAborted(this.callChange(body.fields), signal);
      call.isChanging = false;
      const { fields, steps } = outcome(before, body.fields, returned, parts);
      try {
        if (steps.length) await this.write(call, steps, headers.get("etag") ?? body.etag ?? "");
        return fields as F;
      } catch (error) {
        const hasChanged = error instanceof Refused && error.code === "precondition-failed";
        if (!hasChanged || attempt === ATTEMPTS_MAX) throw error;
        call.write = undefined;
      }
      await sleep(Math.random() * Math.min(2 ** attempt, 200), this.nodes.closing);
    }
  }

  /** In a browser, a function can end up waiting for its own update. Only a time limit ends that deadlock. */
  private async callChange(fields: F): Promise<unknown> {
    const result = Promise.resolve(this.change(fields));
    if (detectsNesting || (await endsWithin(result, this.nodes.timeoutMs))) return result;
    throw new Unavailable(
      `the function of \`update\` still runs after ${this.nodes.timeoutMs} ms (\`timeoutMs\`), so the update has ` +
        "written nothing. The function must not wait for `flush`, or for a write of its own document",
    );
  }

  private async write(call: QueuedCall, steps: PatchStep[], etag: string): Promise<void> {
    const { durability, priority, signal } = this.options;
    const headers = { "content-type": "application/vnd.folkmoot.update+json", "if-match": etag };
    const patch = request("PATCH", this.path, { body: steps, params: { durability }, headers });
    call.write = this.writes.addNow(this.writes.marked(patch, this.marks), priority, signal);
    await call.write.result;
  }
}

/** The new fields, and the steps that lead to them. `parts` are the objects that the argument had at first. */
function outcome(before: Fields, argument: Fields, returned: unknown, parts: Set<unknown>) {
  const edits = [...stepsBetween(before, asJson(argument))];
  // An arrow function that assigns, or calls `pop`, returns a part of the document without meaning to.
  if (!isObject(returned) || parts.has(returned) || objectsIn(argument).has(returned)) {
    return { fields: argument, steps: edits };
  }
  const after = asJson(returned);
  const missing = Object.keys(before).find((field) => !Object.hasOwn(after, field));
  if (missing !== undefined) {
    throw new TypeError(
      `the function of \`update\` has returned a document without the field \`${missing}\`, so nothing was written. ` +
        "Return all fields, or edit the argument and return nothing. To remove a field, delete it from the argument",
    );
  }
  const steps = [...stepsBetween(before, after)];
  // A shallow copy shares its nested values with the argument, so an edit can show in both.
  const byPath = new Map(steps.map((step) => [step.path, step]));
  if (!edits.every((edit) => isEqual(edit, byPath.get(edit.path)))) {
    throw new TypeError("the function of `update` has changed its argument, and returned another object: do only one");
  }
  return { fields: returned, steps };
}

/** The difference as a JSON Patch. Only objects are compared key by key. */
function* stepsBetween(before: Fields, after: Fields, pointer = ""): Generator<PatchStep> {
  for (const key of new Set([...Object.keys(before), ...Object.keys(after)])) {
    const path = `${pointer}/${key.replaceAll("~", "~0").replaceAll("/", "~1")}`;
    const old = member(before, key);
    const value = member(after, key);
    if (value === undefined) yield { op: "remove", path };
    else if (isObject(old) && isObject(value)) yield* stepsBetween(old, value, path);
    else if (!isEqual(old, value)) yield { op: "add", path, value };
  }
}

function isEqual(a: unknown, b: unknown): boolean {
  if (Array.isArray(a) && Array.isArray(b)) return a.length === b.length && a.every((it, at) => isEqual(it, b[at]));
  if (!isObject(a) || !isObject(b)) return a === b;
  const keys = Object.keys(a);
  return keys.length === Object.keys(b).length && keys.every((key) => isEqual(a[key], member(b, key)));
}

/** A key such as `constructor` or `__proto__` must not find what every object inherits. */
function member(object: Fields, key: string): unknown {
  return Object.hasOwn(object, key) ? object[key] : undefined;
}

/** A deep copy, as a reader would get it: with strings for dates, and without `undefined`. Throws for NaN. */
function asJson(fields: Fields): Fields {
  const copy = parse(stringify(fields) ?? "null");
  if (isObject(copy)) return copy;
  throw new TypeError("the function of `update` has returned something other than a document: return nothing instead");
}

function isObject(value: unknown): value is Fields {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

function objectsIn(value: unknown, found = new Set<unknown>()): Set<unknown> {
  if (typeof value !== "object" || value === null || found.has(value)) return found;
  found.add(value);
  for (const inner of Object.values(value)) objectsIn(inner, found);
  return found;
}
