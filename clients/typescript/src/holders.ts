// Keeps a client open until its leases are released.

import { scope } from "./retry.js";

/** The longest time that the client tries to release a lease. If the release fails, the lease expires by itself. */
export const RELEASE_MS_MAX = 5_000;

/** The running calls that hold a lease, or may get one. */
export class Holders {
  /** Aborts when the holders must stop. */
  readonly stopping = new AbortController();
  private running = new Set<Promise<unknown>>();

  get isEmpty(): boolean {
    return !this.running.size;
  }

  hold<T>(work: Promise<T>): Promise<T> {
    const leave = () => this.running.delete(ended);
    const ended: Promise<unknown> = work.then(leave, leave);
    this.running.add(ended);
    return work;
  }

  /** Tells the holders to stop, and resolves when none is left. */
  async stop(): Promise<void> {
    this.stopping.abort();
    while (this.running.size) await Promise.all(this.running);
  }
}

/** Returns the result of `work`, or throws the reason of `signal` if that aborts first. The work goes on. */
export async function unlessAborted<T>(work: Promise<T>, signal?: AbortSignal): Promise<T> {
  if (signal && !(await endsWithin(work, undefined, signal))) throw signal.reason;
  return work;
}

/** Waits for `work`, but for at most `ms`, and only until `signal` aborts. Returns true if `work` has ended. */
export async function endsWithin(work: Promise<unknown>, ms?: number, signal?: AbortSignal): Promise<boolean> {
  const timer = scope([signal], ms);
  const late = new Promise<boolean>((resolve) => timer.signal.addEventListener("abort", () => resolve(false)));
  const ended = work.then(() => true, () => true);
  return !timer.signal.aborted && Promise.race([ended, late]).finally(() => timer.abort());
}
