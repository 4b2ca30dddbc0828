// Keeps an update in its place among the writes of its document.
//
// An update cannot enter the backlog at once, because its function must first see the result of the earlier writes. So
// it waits in a queue of its document, and the later writes of that document wait behind it. Other documents are not
// held up.
//
// The function of an update can call the client, and must not wait for its own update. So the calls inside an update
// have their own queues.

import { BYTES_MAX, type Write, documentsOf } from "./backlog.js";
import { QueueFull, Unavailable } from "./errors.js";
import { endsWithin } from "./holders.js";
import type { Request } from "./nodes.js";
import type { Signal } from "./scopes.js";

const hooks = globalThis.process?.getBuiltinModule?.("node:async_hooks");
const current = hooks && new hooks.AsyncLocalStorage<QueuedCall>();

/** False in a browser, which cannot tell whether a call comes from the function of an update. */
export const detectsNesting = current !== undefined;

let lastNumber = 0;

/** A later call has a higher number. */
export function nextNumber(): number {
  return ++lastNumber;
}

/** An update, or a write that waits behind one. `bytes` is the size of the body that it keeps in memory. */
export class QueuedCall {
  readonly outer: QueuedCall | undefined = enclosingCall();
  readonly number = nextNumber();
  readonly documents: string[];
  readonly keys: string[];
  readonly ended: Promise<void>;
  end!: () => void;
  hasEnded = false;
  /** The write that the call has added to the backlog, where it must not be counted again. */
  write?: Write;
  /** True while the function of an update runs. */
  isChanging = false;

  constructor(
    request: Request,
    readonly bytes = 0,
  ) {
    this.documents = [...new Set(documentsOf(request))];
    this.keys = this.documents.map((name) => `${this.outer?.number ?? 0} ${name}`);
    this.ended = new Promise((resolve) => (this.end = resolve));
  }
}

export class DocumentQueues {
  readonly calls = new Set<QueuedCall>();
  /** Each call waits for the one before it, so a queue needs to know only its last call. */
  private last = new Map<string, QueuedCall>();
  private bytes = 0;

  constructor(
    private callsMax: number,
    private closing: Signal,
  ) {}

  /** Returns a new call if this write must wait behind an update. */
  callFor(request: Request): QueuedCall | undefined {
    if (!this.calls.size) return undefined;
    const call = new QueuedCall(request, request.body?.length);
    return call.keys.some((key) => this.last.has(key)) ? call : undefined;
  }

  /**
   * Queues the call at once, and runs `work` when the earlier calls of its documents have ended. After an abort, the
   * call keeps its place, because the next one waits only for it. `work` must then write nothing.
   */
  async run<T>(call: QueuedCall, work: () => T | Promise<T>, signal?: Signal): Promise<T> {
    const running = this.runInTurn(call, work);
    // Only the write itself knows whether it was sent.
    if (signal && !(await endsWithin(running, undefined, signal)) && !call.write) throw signal.reason;
    return running;
  }

  private async runInTurn<T>(call: QueuedCall, work: () => T | Promise<T>): Promise<T> {
    const earlier = this.add(call);
    try {
      await endsWithin(Promise.all(earlier), undefined, this.closing);
      if (this.closing.aborted) throw new Unavailable("the client was closed before it sent this write");
      return await (current ? current.run(call, work) : work());
    } finally {
      this.remove(call);
    }
  }

  /** The calls after the number `since` that the current code can wait for without a deadlock. */
  pending(since: number): QueuedCall[] {
    const outer = enclosingCall();
    return [...this.calls].filter((call) => call.number > since && (!outer || call.outer === outer));
  }

  /** True if the current code may be the function of one of these updates. */
  mayBeInside(): boolean {
    if (!detectsNesting) return [...this.calls].some((call) => call.isChanging);
    const outer = enclosingCall();
    return outer !== undefined && this.calls.has(outer);
  }

  /** Nothing interrupts the function of an update, but it cannot write once the client is closed. */
  async awaitAll(calls: QueuedCall[]): Promise<void> {
    await endsWithin(Promise.all(calls.map((call) => call.ended)), undefined, this.closing);
  }

  /** Returns the ends of the calls that it must wait for. */
  private add(call: QueuedCall): Promise<void>[] {
    if (this.calls.size >= this.callsMax || this.bytes + call.bytes > BYTES_MAX) {
      throw new QueueFull(
        `${this.calls.size} writes are updates or wait for one, and the limits are ${this.callsMax} writes and ` +
          `${BYTES_MAX} bytes. This write was not queued: call flush() first`,
      );
    }
    const earlier = call.keys.flatMap((key) => this.last.get(key)?.ended ?? []);
    for (const key of call.keys) this.last.set(key, call);
    this.calls.add(call);
    this.bytes += call.bytes;
    return earlier;
  }

  private remove(call: QueuedCall): void {
    for (const key of call.keys) if (this.last.get(key) === call) this.last.delete(key);
    this.calls.delete(call);
    this.bytes -= call.bytes;
    call.hasEnded = true;
    call.end();
  }
}

/** Code that the function of an update has started can outlive that update. */
function enclosingCall(): QueuedCall | undefined {
  let call = current?.getStore();
  while (call?.hasEnded) call = call.outer;
  return call;
}
