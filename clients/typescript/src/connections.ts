// Bounds the connections of a client, and keeps some of them free for the requests that must not wait.

import { type Signal, onAbort, scope, sleep } from "./scopes.js";

/** A request queues only behind those of its own lane, so that a flood of reads cannot cost a lease. */
export type Lane = "calls" | "leases" | "probes";
/** Idle workers wait for ever, so they must not take the places of those that wait for a lock. */
export type WaitKind = "locks" | "others";

export interface Limits {
  /** The requests that run at once, at each node. */
  lanes: Record<Lane, number>;
  waits: Record<WaitKind, Waits>;
  /** Each subscription keeps a WebSocket, at one node at a time. */
  subscriptions: Places;
}

/** In Node, the requests of one kind that may wait at a node, and those that may poll meanwhile. */
const WAITING_MAX = 128;
const POLLING_MAX = 8;

/** The connections of a client in Node to one node, without its WebSockets. They are 401, and a node accepts 2,048. */
export const CONNECTIONS_MAX: Record<Lane | "none", number> = {
  calls: 64,
  leases: 56,
  probes: 8,
  // Both kinds of waits, and the one request that carries the queued writes.
  none: 2 * (WAITING_MAX + POLLING_MAX) + 1,
};

/** After a poll that got nothing, its place stays empty for this time. */
const POLL_PAUSE_MS = 250;

/** A semaphore with numbered places. It serves its callers in order, and prefers the places with low numbers. */
export class Places {
  /** The lowest number comes last. */
  private free: number[];
  private waiting = new Set<(place: number) => void>();

  constructor(readonly count: number) {
    this.free = [...Array(count).keys()].reverse();
  }

  /** Returns a place only if one is free now. */
  tryTake(): number | undefined {
    return this.free.pop();
  }

  /** Returns undefined if `signal` aborts first. */
  async take(signal: Signal): Promise<number | undefined> {
    if (signal.aborted) return undefined;
    if (this.free.length) return this.tryTake();
    return new Promise((resolve) => {
      const end = (place?: number) => {
        this.waiting.delete(end);
        stopListening();
        resolve(place);
      };
      const stopListening = onAbort(signal, () => end());
      this.waiting.add(end);
    });
  }

  give(place: number): void {
    const [next] = this.waiting;
    if (next) return next(place);
    let at = this.free.length;
    while (at > 0 && this.free[at - 1]! < place) at--;
    this.free.splice(at, 0, place);
  }
}

/**
 * Limits the requests that wait at a node, because each of them keeps a connection. Further callers take turns to poll,
 * so that they still notice a free lock or a new task while the others wait for ever.
 */
export class Waits {
  private places: Places;

  /** `share` takes a place that other clients compete for too. It returns the release, or nothing if they have it. */
  constructor(
    private waitingMax: number,
    pollingMax: number,
    private share?: (place: number) => Promise<(() => void) | undefined>,
  ) {
    this.places = new Places(waitingMax + pollingMax);
  }

  /**
   * Calls `ask` once, with the time that its request may wait at the node. That is what is left of `waitMs`, or 0 for a
   * poll. `isSuccess` tells whether an answer has got something. If `signal` aborts, `ask` must fail.
   */
  async turn<T>(
    waitMs: number,
    signal: Signal,
    ask: (waitMs: number) => Promise<T>,
    isSuccess: (answer: T) => boolean = () => true,
  ): Promise<T> {
    let leftMs = waitMs;
    let place = this.places.tryTake();
    if (place === undefined) {
      const started = performance.now();
      const timer = scope([signal], waitMs);
      place = await this.places.take(timer);
      timer.abort();
      leftMs = Math.max(Math.round(waitMs - (performance.now() - started)), 0);
    }
    if (place === undefined) return ask(0);
    let release: (() => void) | undefined;
    if (place < this.waitingMax) release = this.share ? await this.share(place) : () => {};
    let isPauseDue = !release;
    try {
      const answer = await ask(release ? leftMs : 0);
      isPauseDue &&= !isSuccess(answer);
      return answer;
    } finally {
      release?.();
      if (isPauseDue) await sleep(Math.min(POLL_PAUSE_MS, leftMs), signal);
      this.places.give(place);
    }
  }
}

export function limitsOfNode(): Limits {
  const waits = () => new Waits(WAITING_MAX, POLLING_MAX);
  return {
    lanes: CONNECTIONS_MAX,
    waits: { locks: waits(), others: waits() },
    subscriptions: new Places(1_000),
  };
}

/** Over HTTP/1.1, all tabs of a browser share six connections to a host. The waits leave two of them free. */
export function limitsOfBrowser(): Limits {
  const waits = (kind: WaitKind) => new Waits(2, 1, (place) => takeAmongTabs(`folkmoot ${kind} ${place}`));
  return {
    lanes: { calls: 6, leases: 6, probes: 2 },
    waits: { locks: waits("locks"), others: waits("others") },
    // WebSockets do not count among the six, but beyond about 200, a browser refuses them without a reason.
    subscriptions: new Places(100),
  };
}

/** Only pages from HTTPS or from localhost have Web Locks. Any other page must assume that it is alone. */
function takeAmongTabs(name: string): Promise<(() => void) | undefined> {
  return new Promise((resolve) => {
    const alone = () => resolve(() => {});
    const locks = globalThis.navigator?.locks;
    if (!locks) return alone();
    const hold = (lock: unknown) => (lock ? new Promise<void>((release) => resolve(release)) : resolve(undefined));
    locks.request(name, { ifAvailable: true }, hold).catch(alone);
  });
}
