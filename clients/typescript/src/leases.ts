// Keeps the lease of a lock or task while its handler runs.

import { now, sleepUntil } from "./clock.js";
import { FolkmootError, Unavailable } from "./errors.js";
import type { Handover } from "./handover.js";
import { RELEASE_MS_MAX } from "./holders.js";
import { DECISION_MS, type Nodes, request } from "./nodes.js";
import { Scope, type Signal, scope, sleep } from "./scopes.js";

/** The client renews the lease when this share of it has passed. */
const RENEW = 1 / 3;
/** The handler must stop when this share of the lease has passed. It can clean up in the remaining time. */
const STOP = 4 / 5;

/**
 * The lease of a lock or task. A PUT to `path` renews it. `lost` turns a reason into an error.
 * `asked` is the time just before the request that got the token. Without it, `guard` starts with a renewal.
 */
export class Lease {
  /** The further members of a release. */
  members: Record<string, unknown> = {};
  /** The lease of a VM has none. */
  handover?: Handover;
  /** The outcome of the handler, once it has ended, and whether its signal had aborted by then. */
  outcome?: PromiseSettledResult<any>;
  hasInterrupted = false;
  /** True if somebody has cancelled the task. */
  isCancelled = false;
  /** An offline task may run twice. So only a node can stop its handler, and the clock cannot. */
  protected isOffline = false;
  private start = now();

  constructor(
    protected nodes: Nodes,
    protected path: string,
    protected token: number,
    readonly lengthMs: number,
    private lost: (reason: string) => FolkmootError,
    private asked = -Infinity,
  ) {}

  /**
   * Runs `handler`, and renews the lease until the handler has ended, also during its cleanup.
   * It does not start the handler if somebody has cancelled the task. Throws if the lease is lost.
   */
  async guard(handler: (work: Scope) => unknown, signal: Signal): Promise<void> {
    await this.begin(signal).finally(() => signal.throwIfAborted());
    if (this.isCancelled) return;
    // `work` tells the handler to stop. Only the end of the handler aborts `renewals`.
    const [work, renewals] = [scope([signal]), new Scope()];
    let lost: unknown;
    const onCancel = () => work.abort();
    const onLoss = (error: unknown) => {
      if (!renewals.aborted) work.abort((lost ??= error));
    };
    const watchers = [this.keep(renewals, onCancel).catch(onLoss), this.watch(renewals).catch(onLoss)];
    [this.outcome] = await Promise.allSettled([(async () => handler(work))()]);
    this.hasInterrupted = work.aborted;
    renewals.abort();
    work.abort();
    await Promise.all(watchers);
    if (lost) throw lost;
  }

  /** Returns true if somebody has cancelled the task. */
  async renew(signal?: Signal): Promise<boolean> {
    const asked = now();
    const answer = await this.call("PUT", this.untilMs(1), {}, signal);
    this.start = asked;
    return Boolean(answer.cancel);
  }

  /** Renews the lease until `work` has ended. A loss of the lease does not stop it. */
  async keepDuring<T>(work: Promise<T>): Promise<T> {
    const renewals = new Scope();
    this.keep(renewals, () => {}).catch(() => {});
    return work.finally(() => renewals.abort());
  }

  async release(): Promise<unknown> {
    if (this.handover && this.outcome) await this.keepDuring(this.handover.flush());
    return this.call("DELETE", Math.min(this.untilMs(1), RELEASE_MS_MAX), this.members);
  }

  /** Sends the token to any node, for at most `totalMs`. */
  private call(method: string, totalMs: number, members: object, signal?: Signal) {
    // Limit each attempt and each pause, so that there is time for further attempts.
    const timeoutMs = Math.min(this.nodes.timeoutMs, DECISION_MS, Math.max(totalMs / 4, 1_000));
    return this.insist(method, members, timeoutMs, totalMs, signal);
  }

  protected insist(method: string, members: object, timeoutMs: number, totalMs: number, signal?: Signal) {
    const headers = this.handover?.headers;
    const call = request(method, this.path, { body: { token: this.token, ...members }, headers });
    return this.nodes.insist(call, timeoutMs, signal, totalMs, this.lengthMs / 10);
  }

  /** The time until this share of the lease has passed. Offline, time stands still once a renewal is due. */
  untilMs(share: number): number {
    const leftMs = this.start + this.lengthMs * share - now();
    return this.isOffline ? Math.max(leftMs, this.lengthMs * (share - RENEW)) : leftMs;
  }

  private async begin(signal: Signal): Promise<void> {
    // The lease began at some point after `asked`. If that was long ago, a renewal gives it a known start.
    if (this.start - this.asked > this.lengthMs / 10) await this.renewOrLose(signal);
    else this.start = this.asked;
    this.check(STOP);
  }

  private async keep(signal: Signal, onCancel: () => void): Promise<void> {
    for (;;) {
      await sleepUntil(() => this.untilMs(RENEW), signal);
      if (signal.aborted) return;
      if (await this.renewOrLose(signal)) onCancel();
    }
  }

  /** The time limit of a renewal does not count a suspend. So this method watches the clock meanwhile. */
  protected async watch(signal: Signal): Promise<void> {
    while (!signal.aborted) {
      await sleepUntil(() => this.untilMs(STOP), signal);
      this.check(STOP);
    }
  }

  private async renewOrLose(signal: Signal): Promise<boolean> {
    this.check(1);
    const cancel = await this.renew(signal).catch(async (error) => {
      const goesOn = this.isOffline && error instanceof Unavailable && !this.nodes.isClosed;
      if (!goesOn) throw error instanceof FolkmootError ? this.lost(error.message) : error;
      await sleep(this.lengthMs / 10, signal);
      return false;
    });
    return (this.isCancelled ||= cancel);
  }

  private check(share: number): void {
    if (this.untilMs(share) <= 0) throw this.lost("no node renewed the lease in time");
  }
}
