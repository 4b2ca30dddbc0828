// Keeps a client open until its leases are released.

import { Scope, type Signal, scope } from "./scopes.js";

/** The longest time that the client tries to release a lease. If the release fails, the lease expires by itself. */
export const RELEASE_MS_MAX = 5_000;

/** The running calls that hold a lease, or may get one. */
export class Holders {
  /** Aborts when the holders must stop. */
  readonly stopping = new Scope();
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
export async function unlessAborted<T>(work: Promise<T>, signal?: Signal): Promise<T> {
  if (signal && !(await endsWithin(work, undefined, signal))) throw signal.reason;
  return work;
}

/** Waits for `work`, but for at most `ms`, and only until `signal` aborts. Returns true if `work` has ended. */
export function endsWithin(work: Promise<unknown>, ms?: number, signal?: Signal): Promise<boolean> {
  const timer = scope([signal], ms);
  return new Promise((resolve) => {
    const onEnd = () => {
      resolve(true);
      timer.abort();
    };
    work.then(onEnd, onEnd);
    if (timer.aborted) resolve(false);
    else timer.listen(() => resolve(false));
  });
}
