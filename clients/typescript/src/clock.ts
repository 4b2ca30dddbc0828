// The clock of leases.

import { type Signal, sleep } from "./scopes.js";

/** Timers stop while the host is suspended. So `sleepUntil` reads the clock at least this often. */
const LOOK_MS = 100;
/** A smaller difference between the two clocks can come from rounding. It counts as soon as it has grown. */
const STEP_MS_MIN = 50;

/** The wall clock minus `performance.now()`, at the last step. */
let offsetMs = Date.now() - performance.now();
/** The sum of all forward steps. */
let skippedMs = 0;

/**
 * A monotonic clock in milliseconds that includes the time in which the host was suspended.
 *
 * `performance.now()` can stop during a suspend. The wall clock then seems to step forward, so this clock adds each
 * forward step. It ignores backward steps. So setting the wall clock can shorten a lease, but cannot extend it.
 */
export function now(): number {
  const monotonicMs = performance.now();
  const stepMs = Date.now() - monotonicMs - offsetMs;
  if (Math.abs(stepMs) >= STEP_MS_MIN) {
    offsetMs += stepMs;
    skippedMs += Math.max(stepMs, 0);
  }
  return monotonicMs + skippedMs;
}

/** Waits until `leftMs` returns 0 or less. Ends early, without an error, if `signal` aborts. */
export async function sleepUntil(leftMs: () => number, signal: Signal): Promise<void> {
  while (!signal.aborted && leftMs() > 0) await sleep(Math.min(leftMs(), LOOK_MS), signal);
}
