// Ends waits and requests early: after an abort, or when their time is up.

/** The caller's `AbortSignal`, or a scope of the client. */
export type Signal = AbortSignal | Scope;

/**
 * Works like an `AbortController` and its signal in one. Each call needs several of these, and in Node the real ones
 * cost more than the rest of the call, because each abort builds an exception and dispatches an event.
 */
export class Scope {
  aborted = false;
  private cause: unknown;
  private listeners?: Set<() => void>;
  private controller?: AbortController;

  /** A real signal, for the handlers of the user and for `fetch`. */
  get signal(): AbortSignal {
    this.controller ??= new AbortController();
    if (this.aborted) this.controller.abort(this.cause);
    return this.controller.signal;
  }

  get reason(): unknown {
    return this.signal.reason;
  }

  throwIfAborted(): void {
    if (this.aborted) throw this.reason;
  }

  abort(reason?: unknown): void {
    if (this.aborted) return;
    this.aborted = true;
    this.cause = reason;
    for (const listener of this.listeners ?? []) listener();
    this.controller?.abort(reason);
  }

  /** Calls `listener` at the abort, unless you have called the result. */
  listen(listener: () => void): () => void {
    const listeners = (this.listeners ??= new Set());
    listeners.add(listener);
    return () => listeners.delete(listener);
  }
}

/** A scope that also aborts with any of `parents`, or after `ms`. Abort it when you are done. */
export function scope(parents: (Signal | undefined)[], ms?: number): Scope {
  const child = new Scope();
  if (parents.some((parent) => parent?.aborted)) {
    child.abort();
    return child;
  }
  const abort = () => child.abort();
  // A timer fires at once if its time is too long.
  const timer = ms === undefined || ms >= 2 ** 31 ? undefined : setTimeout(abort, Math.max(ms, 0));
  const links = parents.map((parent) => onAbort(parent, abort));
  child.listen(() => {
    clearTimeout(timer);
    for (const stopListening of links) stopListening();
  });
  return child;
}

/** Ends early, without an error, if `signal` aborts. */
export function sleep(ms: number, signal: Signal): Promise<void> {
  const timer = scope([signal], ms);
  return new Promise((resolve) => (timer.aborted ? resolve() : timer.listen(resolve)));
}

/** What `onAbort` calls for each real signal. */
const listenersOf = new WeakMap<AbortSignal, { listeners: Set<() => void>; callAll: () => void }>();

/**
 * Calls `listener` when `signal` aborts, unless you have called the result. Many calls can share one signal, and Node
 * warns of a leak if it has more than ten listeners. So a real signal gets only one.
 */
export function onAbort(signal: Signal | undefined, listener: () => void): () => void {
  if (!signal) return () => {};
  if (signal instanceof Scope) return signal.listen(listener);
  if (!listenersOf.has(signal)) {
    const listeners = new Set<() => void>();
    listenersOf.set(signal, { listeners, callAll: () => listeners.forEach((call) => call()) });
  }
  const { listeners, callAll } = listenersOf.get(signal)!;
  if (!listeners.size) signal.addEventListener("abort", callAll);
  listeners.add(listener);
  return () => {
    listeners.delete(listener);
    if (!listeners.size) signal.removeEventListener("abort", callAll);
  };
}
