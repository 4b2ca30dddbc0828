// Decides when and where to try again.

import { type FolkmootError, Refused, Untrusted, isFull, isLasting } from "./errors.js";
import { merge } from "./token.js";

/** One operation warns at most this often. */
const WARNING_INTERVAL_MS = 30_000;

/** The pauses between attempts. Each pause is shortened at random by up to a half. */
export interface Backoff {
  firstMs: number;
  factor: number;
  maxMs: number;
}

export type Warn = (message: string) => void;

/**
 * The failed attempts of one operation. It tries each node once, and then pauses.
 * A patient operation also waits for the repair of a node. A worker does that, because nothing waits behind it.
 */
export class Retry {
  private round: FolkmootError[] = [];
  private pauseMs: number;
  private warnedMs = -Infinity;

  constructor(
    private backoff: Backoff,
    private nodes: number,
    private warn: Warn,
    private signal: AbortSignal,
    private session?: Session,
    private isPatient = false,
  ) {
    this.pauseMs = Math.min(backoff.firstMs, backoff.maxMs);
  }

  /** Waits until the next attempt is due. Throws if waiting cannot help. */
  async after(error: FolkmootError, pauseMsMax = Infinity): Promise<void> {
    if (this.round.push(error) < this.nodes) return;
    if (!this.round.some((failure) => !(failure instanceof Untrusted))) throw error;
    // All nodes have the same data. So do not wait for another node: the deletion that helps would wait too.
    const full = this.round.find(isFull);
    if (!this.isPatient && (full || this.round.every(isLasting))) throw full ?? error;
    if (this.session?.forgetsClockAfter(this.round)) this.round = [];
    else await this.pause(error, pauseMsMax);
  }

  async pause(error: FolkmootError, pauseMsMax = Infinity): Promise<void> {
    if (this.signal.aborted) return;
    // The jitter keeps clients from returning to a restarted node all at once.
    const pauseMs = (Math.min(this.pauseMs, pauseMsMax) * (1 + Math.random())) / 2;
    this.round = [];
    this.pauseMs = Math.min(this.pauseMs * this.backoff.factor, this.backoff.maxMs);
    if (performance.now() - this.warnedMs >= WARNING_INTERVAL_MS) {
      this.warnedMs = performance.now();
      this.warn(`trying again: ${error.message}`);
    }
    await sleep(pauseMs, this.signal);
  }
}

/** The clock of the data that a client has written or seen. A node without all that data answers `behind`. */
export class Session {
  /** Counts the times that the clock has failed to cover a write: it was forgotten, or an outcome was unknown. */
  gaps = 0;
  private behindSince?: number;

  constructor(
    readonly failoverWaitMs: number,
    private warn: Warn,
    public clock?: string,
  ) {}

  /** Returns a new session that starts with the same clock. */
  fork(): Session {
    return new Session(this.failoverWaitMs, this.warn, this.clock);
  }

  /** Adds the clock of an answer. It covers the clock `sent`, but not what other answers have added meanwhile. */
  advance(sent: string | undefined, answered?: string | null): void {
    if (answered) this.clock = this.clock && this.clock !== sent ? merge(answered, this.clock) : answered;
  }

  succeeded(clock?: string | null): void {
    this.clock = clock || this.clock;
    this.behindSince = undefined;
  }

  /**
   * Forgets the clock if the nodes stay behind. The only node that has this data may be lost forever.
   * Call this only after each node has failed. Otherwise the next node may have the data.
   */
  forgetsClockAfter(failures: FolkmootError[]): boolean {
    if (!this.clock || !failures.some((it) => it instanceof Refused && it.code === "behind")) return false;
    this.behindSince ??= performance.now();
    if (performance.now() - this.behindSince < this.failoverWaitMs) return false;
    this.warn("no reachable node has the latest data of this client: continuing with older data");
    this.clock = this.behindSince = undefined;
    this.gaps++;
    return true;
  }
}

/** Ends early, without an error, if `signal` aborts. */
export async function sleep(ms: number, signal: AbortSignal): Promise<void> {
  const timer = scope([signal], ms);
  if (!timer.signal.aborted) await new Promise((resolve) => timer.signal.addEventListener("abort", resolve));
}

/**
 * A controller that also aborts with any of `parents`, or after `ms`. Abort it when you are done.
 * `AbortSignal.any` would do the same, but it leaks memory in Node 20.
 */
export function scope(parents: (AbortSignal | undefined)[], ms?: number): AbortController {
  const controller = new AbortController();
  const abort = () => controller.abort();
  // A timer fires at once if its time is too long.
  const timer = ms === undefined || ms >= 2 ** 31 ? undefined : setTimeout(abort, Math.max(ms, 0));
  controller.signal.addEventListener("abort", () => {
    clearTimeout(timer);
    for (const parent of parents) parent?.removeEventListener("abort", abort);
  });
  for (const parent of parents) parent?.addEventListener("abort", abort);
  if (parents.some((parent) => parent?.aborted)) abort();
  return controller;
}
