// Decides when and where to try again.

import { Behind, type FolkmootError, Refused, Untrusted, isFull, isLasting } from "./errors.js";
import { type Signal, sleep } from "./scopes.js";
import { EMPTY, merge } from "./token.js";

/** One operation warns at most this often. */
export const WARNING_INTERVAL_MS = 30_000;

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
  /** The end of the first round in which a node was behind the session. Each round since then has had such a node. */
  private behindSinceMs?: number;
  /** The session's clock after the last such round. */
  private refusedClock?: string;

  constructor(
    private backoff: Backoff,
    private nodes: number,
    private warn: Warn,
    private signal: Signal,
    private session?: Session,
    private isPatient = false,
  ) {
    this.pauseMs = Math.min(backoff.firstMs, backoff.maxMs);
  }

  /** Waits until the next attempt is due. Throws if waiting cannot help. */
  async after(error: FolkmootError, pauseMsMax = Infinity): Promise<void> {
    if (this.round.push(error) >= this.nodes) await this.afterRound(this.round, pauseMsMax);
  }

  /** Like `after`, for a caller that knows by itself when it has tried each node. */
  async afterRound(failures: FolkmootError[], pauseMsMax?: number): Promise<void> {
    const error = failures.at(-1)!;
    if (!failures.some((failure) => !(failure instanceof Untrusted))) throw error;
    // All nodes have the same data. So do not wait for another node: the deletion that helps would wait too.
    const full = failures.find(isFull);
    if (!this.isPatient && (full || failures.every(isLasting))) throw full ?? error;
    if (!(await this.waitForCatchUp(failures))) await this.pause(error, pauseMsMax);
  }

  /**
   * Call this after each node has failed. If one is behind the session, returns true when the next round is due.
   * Throws `Behind` once the nodes have been behind for `failoverWaitMs`.
   */
  async waitForCatchUp(failures: FolkmootError[]): Promise<boolean> {
    const behind = failures.filter((it): it is Refused => it instanceof Refused && it.code === "behind");
    if (!behind[0] || !this.session) {
      this.behindSinceMs = undefined;
      return false;
    }
    this.behindSinceMs ??= performance.now();
    if (performance.now() - this.behindSinceMs < this.session.failoverWaitMs) {
      this.refusedClock = this.session.clock;
      await this.pause(behind[0]);
      return true;
    }
    // A new session does not help at a node that lacks the writes of a lock's earlier holders.
    if (behind.every((it) => it.problem.under_lock)) {
      throw new Behind(`no reachable node can read under the lock now. A node says: ${behind[0].detail}`);
    }
    // If the writes that a node lacks are lost, it names the clock with which the session can continue.
    const surviving = behind.map((it) => it.problem.surviving_clock as string | undefined).find(Boolean);
    if (surviving) {
      this.warn("a node has lost writes that this client has read or written: continuing without them");
      this.session.giveUpLost(this.refusedClock, surviving);
    } else if (this.session.staleReads) {
      this.warn("no reachable node has the latest data of this client: continuing with older data");
      this.session.reset();
    } else {
      throw new Behind(
        "no reachable node has everything that this client has read or written, so nothing was done. Try again " +
          `later, or call \`resetSession\` to continue with older data. A node says: ${behind[0].detail}`,
      );
    }
    this.onCaughtUp();
    return true;
  }

  /** Call this when a node has accepted the clock, if the operation goes on. */
  onCaughtUp(): void {
    this.round = [];
    this.behindSinceMs = undefined;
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
  clock?: string;
  /** Counts the times that the clock has failed to cover a write: it was reset, or an outcome was unknown. */
  gaps = 0;
  /** The clocks that no request waits for, but that a delivery must cover. */
  private remembered?: string;

  constructor(
    readonly failoverWaitMs: number,
    readonly staleReads: boolean,
  ) {}

  /** Adds the clock of an answer. It covers the clock `sent`, but not what other answers have added meanwhile. */
  advance(sent: string | undefined, answered?: string | null): void {
    // Sending the empty clock would only make a restarted node wait.
    if (!answered || answered === EMPTY || answered === sent || answered === this.clock) return;
    this.clock = this.clock && this.clock !== sent ? merge(answered, this.clock, sent) : answered;
  }

  /** Replaces the clock `refused`, or else the present one. What other calls have added since stays. */
  giveUpLost(refused: string | undefined, surviving: string): void {
    this.remember(this.clock);
    this.advance(refused ?? this.clock, surviving);
    this.gaps++;
  }

  get clockOfAllWrites(): string | undefined {
    return this.clock && this.remembered ? merge(this.clock, this.remembered) : (this.clock ?? this.remembered);
  }

  /** Keeps a clock only for `clockOfAllWrites`, so that it makes no node answer `behind`. */
  remember(clock?: string | null): void {
    if (clock) this.remembered = this.remembered ? merge(clock, this.remembered) : clock;
  }

  reset(): void {
    this.remember(this.clock);
    this.clock = undefined;
    this.gaps++;
  }
}
