// Waits at a node for tasks to finish. A node allows only a few hundred waiting requests, so all waits share them.
//
// A new wait must replace the running request. If it always did, a steady flow of waits would let no answer arrive. So
// each change is followed by a short round that nothing interrupts, and only then by a long one.

import { Refused, Unavailable, temporary } from "./errors.js";
import { type Nodes, type Request, request } from "./nodes.js";
import type { ApiObject } from "./resources.js";
import type { Session } from "./retry.js";
import { type Scope, type Signal, onAbort, scope } from "./scopes.js";

/** One request can wait for this many tasks. */
const IDS_MAX = 1_000;
const SHORT_ROUND_MS = 50;
/** Only an answer tells that a task is stalled, so a round is shorter than a node would allow. */
const LONG_ROUND_MS = 10_000;
/** A task may be on its way from another node, so a wait reports it only if it is still unknown after this time. */
const ARRIVAL_MS = 5_000;
const UNKNOWN = "the node does not know it. The id may be wrong, or the task may have expired";

interface Waiter {
  id: string;
  /** The last reason for which the caller was warned that the task is stalled. */
  reason?: string;
  /** The time of the first answer that did not know the task. */
  unknownSinceMs?: number;
  resolve(task: ApiObject): void;
  reject(error: unknown): void;
}

export class Results {
  private waiters = new Set<Waiter>();
  private round?: { end: Scope; isLong: boolean };
  private hasChanged = false;

  constructor(
    private nodes: Nodes,
    private session: Session,
  ) {}

  /** Returns the task when it is done, has failed for good, or is cancelled. */
  waitFor(id: string, signal?: Signal): Promise<ApiObject> {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const stopListening = onAbort(signal, () => waiter.reject(signal?.reason));
      const leaving = (settle: (outcome: any) => void) => (outcome: unknown) => {
        stopListening();
        this.waiters.delete(waiter);
        if (!this.waiters.size) this.round?.end.abort();
        settle(outcome);
      };
      const waiter: Waiter = { id, resolve: leaving(resolve), reject: leaving(reject) };
      this.waiters.add(waiter);
      this.onChange();
      if (!this.round) void this.serve();
    });
  }

  private onChange(): void {
    this.hasChanged = true;
    if (this.round?.isLong) this.round.end.abort();
  }

  private async serve(): Promise<void> {
    while (this.waiters.size) {
      const { end, isLong } = (this.round = { end: scope([this.nodes.closing]), isLong: !this.hasChanged });
      this.hasChanged = false;
      const waitMs = Math.floor(Math.min(isLong ? LONG_ROUND_MS : SHORT_ROUND_MS, this.nodes.timeoutMs / 2));
      const [rest, requests] = [[...this.waiters], [] as Promise<void>[]];
      while (rest.length) requests.push(this.settle(rest.splice(0, IDS_MAX), waitMs, end));
      await (isLong ? Promise.race(requests) : Promise.all(requests));
      end.abort();
    }
    this.round = undefined;
  }

  private async settle(waiters: Waiter[], waitMs: number, signal: Signal): Promise<void> {
    try {
      const ids = waiters.map(({ id }) => id);
      const ask = (wait_ms: number) => this.ask({ ids, wait_ms }, signal);
      const answer = await this.nodes.limits.waits.others.turn(waitMs, signal, ask, hasTasks);
      const { items, refused, stalled = {}, unknown = [] } = answer;
      this.warnOfStalls(waiters, stalled, new Set(unknown));
      const tasks = new Map<string, ApiObject>(items.map((task: ApiObject) => [task.id, task]));
      for (const { id, resolve, reject } of waiters) {
        if (tasks.has(id)) resolve(tasks.get(id)!);
        else if (Object.hasOwn(refused, id)) reject(new Refused(refused[id].status, refused[id]));
      }
      if (tasks.size) this.onChange();
    } catch (error) {
      const failure = this.nodes.isClosed ? new Unavailable("the client is closed") : error;
      if (this.nodes.isClosed || !signal.aborted) waiters.forEach(({ reject }) => reject(failure));
    }
  }

  /** Tells each reason once. Tasks with the same reason share a warning. */
  private warnOfStalls(waiters: Waiter[], stalled: Record<string, string>, unknown: Set<string>): void {
    const byReason = new Map<string, Set<string>>();
    for (const waiter of waiters) {
      const nowMs = performance.now();
      const isOverdue = unknown.has(waiter.id) && nowMs - (waiter.unknownSinceMs ??= nowMs) >= ARRIVAL_MS;
      const reason = Object.hasOwn(stalled, waiter.id) ? stalled[waiter.id] : isOverdue && UNKNOWN;
      if (!reason || reason === waiter.reason || !this.waiters.has(waiter)) continue;
      waiter.reason = reason;
      byReason.set(reason, (byReason.get(reason) ?? new Set<string>()).add(waiter.id));
    }
    for (const [reason, [first, ...others]] of byReason) {
      const more = others.length ? ` and ${others.length} more` : "";
      this.nodes.warn(`still waiting for the task ${first}${more}: ${reason}`);
    }
  }

  private async ask(body: object, signal: Signal): Promise<any> {
    const call: Request = { ...request("POST", "/v1/results", { body }), lane: "none" };
    const retry = this.nodes.retry(signal);
    for (;;) {
      try {
        return (await this.nodes.ask(call, this.session, false, signal)).body;
      } catch (error) {
        await retry.after(temporary(error));
      }
    }
  }
}

function hasTasks(answer: ApiObject): boolean {
  return answer.items.length > 0;
}
