import type { Signal } from "./scopes.js";

/** The base of all errors of the client. Each error says whether anything was changed. */
export class FolkmootError extends Error {
  override name = this.constructor.name;
}

/** A node answered with a problem. Nothing was changed. Programs can rely on `code`, such as `not-found`. */
export class Refused extends FolkmootError {
  readonly code: string;
  readonly detail: string;

  constructor(
    readonly status: number,
    readonly problem: Record<string, unknown>,
    /** The clock of the answer. A refusal such as `not-found` shows the state too. */
    readonly clock?: string | null,
  ) {
    const code = String(problem.type ?? "").replace(/.*:/, "");
    super(`${code || status}: ${problem.detail}`);
    this.code = code;
    this.detail = String(problem.detail);
  }
}

/** No node could serve the request. Nothing was changed. */
export class Unavailable extends FolkmootError {}

/** The certificate of a node was refused, or the default address belongs to another user. Nothing was sent. */
export class Untrusted extends Unavailable {}

/**
 * No node that answers has everything that the client has read or written. Nothing was changed.
 * Try again later, or call `resetSession` to continue with older data.
 */
export class Behind extends FolkmootError {}

/** The request may have been applied, or may be applied later. Read the state before you repeat it. */
export class OutcomeUnknown extends FolkmootError {}

/** A lock was not renewed, or a write under it not confirmed. The handler may have done some or all of its work. */
export class LockLost extends FolkmootError {}

/** A task has ended without a result. `task` has its `state`, which is `failed` or `cancelled`, and its `error`. */
export class TaskFailed extends FolkmootError {
  constructor(readonly task: Record<string, any>) {
    const mark = task.provisional ? " (provisional: no quorum has confirmed that yet)" : "";
    super(`the task ${task.id} ${task.state === "failed" ? `has failed: ${task.error}` : "was cancelled"}${mark}`);
  }
}

/** Too many writes wait for a node. This write will not be sent. */
export class QueueFull extends FolkmootError {}

/** The error of a write whose caller has stopped waiting, although a node may have it. */
export function abortedTooLate(signal: Signal, failure?: Error): OutcomeUnknown {
  const what = failure?.message ?? "the call was aborted after its request was sent";
  const message = `${what}. Read the state before you repeat the call`;
  return new OutcomeUnknown(message, { cause: signal.reason });
}

/** True if no other node and no later attempt can succeed. */
export function isFinal(refused: Refused): boolean {
  return refused.status < 500 && ![408, 429].includes(refused.status);
}

export function isFull(error: unknown): boolean {
  return error instanceof Refused && error.status === 507;
}

/** True if another node may succeed, but this node will not until somebody repairs it. */
export function isLasting(error: unknown): boolean {
  if (!(error instanceof Refused)) return error instanceof Untrusted;
  return ["fenced", "too-new", "no-history"].includes(error.code) || (error.status >= 500 && error.status !== 503);
}

/** Returns the error if another node, or a later attempt, may succeed. Throws any other error. */
export function temporary(error: unknown): FolkmootError {
  if (error instanceof Refused ? !isFinal(error) : error instanceof FolkmootError && !(error instanceof Behind)) {
    return error as FolkmootError;
  }
  throw error;
}

export function refusal(status: number, body: string, clock?: string | null): FolkmootError {
  let problem: Record<string, unknown> = { detail: body.slice(0, 200) };
  try {
    problem = { ...problem, ...JSON.parse(body) };
  } catch {
    // The error page of a proxy.
  }
  const refused = new Refused(status, problem, clock);
  // A node answers 503 only before it changes anything. The 503 of a proxy has no code, and proves nothing.
  const isCertain =
    status < 500 || (status === 503 && refused.code) || ["memory-full", "no-embeddings"].includes(refused.code);
  return (problem.applied ?? !isCertain) ? new OutcomeUnknown(refused.message, { cause: refused }) : refused;
}

/** True if the node works, but is too busy for this request. */
export function isCrowded(error: unknown): boolean {
  return error instanceof Refused && (error.status === 429 || error.code === "busy");
}
