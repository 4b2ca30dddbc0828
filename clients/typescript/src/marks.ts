// Marks each write with the locks under which it was queued, so that the nodes protect it. A read carries marks too, so
// that a node answers it only with the writes of the earlier holders.
//
// In Node, the code that a handler starts inherits its marks, and can outlive it. If the handler has run to its end,
// that code was meant to go on, and its later writes are ordinary ones. If the handler was cut short, the code may be
// the rest of its work. Its writes then keep the mark, and the nodes refuse them.

import { OutcomeUnknown, Refused } from "./errors.js";
import type { LockGrant } from "./locks.js";
import type { Request } from "./nodes.js";

export const LOCK_HEADER = "folkmoot-lock";

/** The part of Node's `AsyncLocalStorage` that the marks need. A browser has none. */
export interface MarkContext {
  getStore(): Mark[] | undefined;
  run<T>(marks: Mark[], work: () => T): T;
}

/** Names a grant. `text` is its `mark`, and `lock` is the same for all grants of one lock. */
export class Mark {
  /** Each of its queued writes, in any client. The value of a promise is the error of its write, if any. */
  readonly pending = new Set<Promise<unknown>>();
  hasExpired = false;

  constructor(
    readonly text: string,
    readonly lock: string,
  ) {}
}

/** The marks for the option `under`. */
export const marksOfGrants = new WeakMap<LockGrant, Mark[]>();
/** Tells the `no-quorum` of a write under a lock from that of another request. */
export const quorumRefusals = new WeakSet<Refused>();

/** The marks of the handlers around the running code, and of the grants that the caller has named. */
export function currentMarks(context: MarkContext | undefined, under: LockGrant | LockGrant[] = []): Mark[] {
  const marks = context?.getStore()?.filter((mark) => !mark.hasExpired) ?? [];
  for (const grant of Array.isArray(under) ? under : [under]) {
    const named = marksOfGrants.get(grant);
    if (!named) throw new TypeError("`under` takes the third argument of a lock's handler, or an array of these");
    marks.push(...named);
  }
  return marks;
}

/** `given` are further values of the header. */
export function headerOf(marks: Mark[], ...given: (string | undefined)[]): string {
  const items = [...given.flatMap((header) => header?.match(/[^,\s]+/g) ?? []), ...marks.map((mark) => mark.text)];
  return [...new Set(items)].join(",");
}

/** `inherited` names the locks of each `folkmoot lock run` around this program. */
export function marked(request: Request, marks: Mark[], inherited?: string): Request {
  if (!marks.length && !inherited) return request;
  const header = headerOf(marks, inherited, request.headers[LOCK_HEADER]);
  return { ...request, headers: { ...request.headers, [LOCK_HEADER]: header } };
}

/** Makes the handlers of these marks wait for `result` before they release their locks. */
export function track<T>(marks: Mark[], result: Promise<T>): Promise<T> {
  for (const { pending } of marks) {
    const end = (error?: unknown) => {
      pending.delete(ended);
      return error;
    };
    const ended: Promise<unknown> = result.then(() => end(), end);
    pending.add(ended);
  }
  return result;
}

/** True if a write has failed because the voters could not confirm its lock. */
export function isAboutLock(error: unknown): error is Error {
  const refusal = error instanceof OutcomeUnknown ? error.cause : error;
  if (!(refusal instanceof Refused)) return false;
  const isFenced = refusal.code === "not-holder" && "lock" in refusal.problem;
  return isFenced || refusal.code === "unconfirmed" || quorumRefusals.has(refusal);
}
