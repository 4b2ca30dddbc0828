// Sends one request at a time, with as many waiting writes as fit. Each write is applied at most once.
//
// A node recognises the repeat of a write by its ticket and its number, but only if it has the first write. So after a
// lost answer, the write is repeated only at the same node. Any other node could be on the other side of a partition.

import { Backlog, Write, documentsOf, rankOf } from "./backlog.js";
import { type FolkmootError, OutcomeUnknown, Refused, Unavailable } from "./errors.js";
import { abortedTooLate, isFinal, isFull, isLasting, temporary } from "./errors.js";
import { RELEASE_MS_MAX, endsWithin } from "./holders.js";
import type { LockGrant } from "./locks.js";
import { LOCK_HEADER, type Mark, currentMarks, marked, quorumRefusals, track } from "./marks.js";
import type { Priority } from "./messages.js";
import { type Answer, type Nodes, type Request, SILENCE_MS_MAX, isRead, request } from "./nodes.js";
import { DocumentQueues, QueuedCall, detectsNesting } from "./ordering.js";
import type { Session } from "./retry.js";
import { type Signal, onAbort, scope } from "./scopes.js";
import { type Result, SHARED_PATH, Sharing, resultsOf } from "./shared.js";

/**
 * A write is never repeated later than this. It may have an idempotency key of the caller, and by default, the nodes
 * forget a key after twice this time.
 */
const REPEAT_AGE_MS_MAX = 12 * 3_600_000;
/** One write gets at most this many new tickets. Only a load balancer makes so many stale. */
const RENEWALS_MAX = 8;
/**
 * A write under a lock waits this long for a quorum, which is enough for a node that has just restarted. It must not
 * wait through a partition, because the writes behind it need no quorum.
 */
const QUORUM_WAIT_MS = 5_000;
/** These routes are about the nodes. They must answer at once, because they tell why writes are stuck. */
const NODE_ROUTES = /^\/(?!v1\/)|^\/v1\/(alerts|chaos|cluster|lag|locks|peers|ticket|voters)\b/;
/** A node restarts within this time, and most supervisors allow a program at least as long to stop. */
export const CLOSE_WAIT_MS = 10_000;
export const CLOSE_ADVICE =
  'To wait through an outage, await `flush` first. See "Handle the error of `close`" in CHANGELOG.md';

interface Attempt {
  node: number;
  request: Request;
  /** The wall clock also runs while the host is suspended. */
  since: number;
}

export class Writes {
  private backlog: Backlog;
  private queues: DocumentQueues;
  private isSending = false;
  private ticket?: string;
  private number = 0;
  private sharing = new Sharing();
  /** The node that has confirmed the last write at its first attempt, and the time of that answer. */
  private confirmed?: { node: number; atMs: number };
  /** The calls that wait for earlier writes. They are told when no node has answered. */
  private followers = new Set<(failure: FolkmootError) => void>();
  /** Counts the writes that have failed since the client began to close. */
  private losses?: { unsent: number; unknown: number };
  /** The locks of the last write that has found no quorum, and the time of their first such refusal. */
  private outage?: { locks: string; sinceMs: number };

  constructor(
    private nodes: Nodes,
    readonly session: Session,
    queueMax: number,
  ) {
    this.backlog = new Backlog(queueMax);
    this.queues = new DocumentQueues(queueMax, nodes.closing);
  }

  get length(): number {
    return this.backlog.length + this.countWaiting();
  }

  /** The marks for a write that is queued now. */
  marks(under?: LockGrant | LockGrant[]): Mark[] {
    return currentMarks(this.nodes.platform.marks, under);
  }

  marked(request: Request, marks: Mark[]): Request {
    return marked(request, marks, this.nodes.platform.heldLocks);
  }

  async add(request: Request, priority?: Priority, signal?: Signal, marks = this.marks()): Promise<any> {
    return track(marks, this.addInOrder(this.marked(request, marks), priority, signal));
  }

  private async addInOrder(request: Request, priority?: Priority, signal?: Signal): Promise<any> {
    this.checkAccepts();
    const call = this.queues.callFor(request);
    const addNow = () => {
      const write = this.addNow(request, priority, signal);
      if (call) call.write = write;
      return write;
    };
    const write = call ? await this.queues.run(call, addNow, signal) : addNow();
    return await write.result;
  }

  /** Adds a write to the backlog, even if an update of its document is under way. */
  addNow(request: Request, priority: Priority = "normal", signal?: Signal): Write {
    signal?.throwIfAborted();
    const write = new Write(request);
    this.backlog.add(write, priority);
    if (signal) this.withdrawOnAbort(write, signal);
    if (!this.isSending) void this.sendAll();
    return write;
  }

  /** Runs `update` after the earlier updates of its document. Later writes of the document wait for its end. */
  addUpdate<T>(path: string, update: (call: QueuedCall) => Promise<T>, priority?: Priority, signal?: Signal) {
    // Report a wrong priority now, because the update may never write.
    rankOf(priority ?? "normal");
    this.checkAccepts();
    const call = new QueuedCall(request("PATCH", path));
    return this.queues.run(call, () => update(call), signal);
  }

  /**
   * Waits for the queued writes that can change the answer to a request that is not queued itself. Unlike those writes,
   * it does not wait through an outage.
   */
  async awaitEarlier(request: Request, signal?: Signal): Promise<void> {
    if (!this.length || NODE_ROUTES.test(request.path)) return;
    const isAffected = affectedBy(request);
    const writes = [...this.backlog.all()].filter((write) => isAffected(write.documents));
    // In a browser, this request may come from the function of an update, which would then wait for itself.
    const mayBeNested = !detectsNesting && [...this.queues.calls].some((call) => call.isChanging);
    const calls = mayBeNested ? [] : this.queues.pending(0).filter((call) => isAffected(call.documents));
    if (!writes.length && !calls.length) return;

    const limit = scope([signal, this.nodes.closing], this.nodes.timeoutMs);
    let cause = `they have no result after ${this.nodes.timeoutMs} ms (\`timeoutMs\`)`;
    const onOutage = (failure: FolkmootError) => {
      cause = failure.message;
      limit.abort();
    };
    this.followers.add(onOutage);
    const ends = writes.map((write) => write.ended);
    for (const call of calls) ends.push(call.ended.then(() => call.write?.ended));
    const haveEnded = await endsWithin(Promise.all(ends), undefined, limit);
    this.followers.delete(onOutage);
    limit.abort();
    signal?.throwIfAborted();
    if (haveEnded || this.nodes.isClosed) return;
    throw new Unavailable(`this call must follow earlier writes of the client, which are still queued: ${cause}`);
  }

  /** Waits for the queued writes. Of the updates and the writes behind them, it skips those up to `since`. */
  async flush(since = 0): Promise<void> {
    const calls = this.queues.pending(since);
    if (calls.length) await this.queues.awaitAll(calls);
    await this.flushBacklog();
  }

  async flushBacklog(): Promise<void> {
    await Promise.all([...this.backlog.all()].map((write) => write.ended));
  }

  /**
   * Refuses new writes, sends the queued ones, and closes the nodes. It gives up after `patienceMs` without a result,
   * so a long queue at a working node is never cut short. Throws if some writes were not sent, or may not have been.
   */
  async close(patienceMs: number): Promise<void> {
    if (this.nodes.isClosed) return;
    const losses = (this.losses ??= { unsent: 0, unknown: 0 });
    const flushed = this.flush();
    for (let left = this.length; !(await endsWithin(flushed, patienceMs)) && this.length < left; ) left = this.length;
    if (!this.nodes.isClosed) losses.unsent += this.countWaiting();
    this.nodes.closing.abort();
    // Each remaining write now gets its error.
    await endsWithin(this.flush(), RELEASE_MS_MAX);
    const unknown = losses.unknown + this.backlog.sent.size;
    const unsent = losses.unsent + this.backlog.length - this.backlog.sent.size;
    if (!unsent && !unknown) return;
    throw new (unknown ? OutcomeUnknown : Unavailable)(
      `the client was closed before a node confirmed all its writes: ${unsent} not sent, ${unknown} with an unknown ` +
        `outcome. ${CLOSE_ADVICE}`,
    );
  }

  /** The number of calls that have no write in the backlog. */
  private countWaiting(): number {
    return [...this.queues.calls].filter((call) => !call.write).length;
  }

  /** While the client closes, only the queued updates can still write. */
  private checkAccepts(): void {
    if (this.losses && !this.queues.mayBeInside()) throw new Unavailable("the client is closed");
  }

  private fail(write: Write, error: unknown): void {
    write.reject(error);
    if (!this.losses || (error instanceof Refused && isFinal(error))) return;
    this.losses[error instanceof OutcomeUnknown ? "unknown" : "unsent"]++;
  }

  /** A write that a node may have received stays in the backlog, so that the later ones keep their order. */
  private withdrawOnAbort(write: Write, signal: Signal): void {
    const stopListening = onAbort(signal, () => {
      if (this.backlog.sent.has(write)) write.reject(abortedTooLate(signal));
      else if (this.backlog.has(write)) this.backlog.remove(write).reject(signal.reason);
    });
    void write.ended.then(stopListening);
  }

  private async sendAll(): Promise<void> {
    this.isSending = true;
    while (this.backlog.length) {
      try {
        const answer = await this.deliver();
        if (!answer) continue;
        if (this.backlog.sent.size > 1) this.finishEach(resultsOf(answer.body));
        else this.finish((write) => write.resolve(answer.body));
      } catch (error) {
        if (error instanceof OutcomeUnknown) this.session.gaps++;
        // After a refusal, nothing was written. Each write gets its own error when it travels alone.
        if (error instanceof Refused && this.backlog.sent.size > 1) this.finishEach([]);
        else this.finish((write) => this.fail(write, error));
      }
    }
    this.isSending = false;
  }

  /** Ends the sent writes, or else the first one. */
  private finish(settle: (write: Write) => void): void {
    if (!this.backlog.length) return;
    this.sharing.alone = Math.max(this.sharing.alone - 1, 0);
    const writes = this.backlog.sent.size ? [...this.backlog.sent] : [this.backlog.first()];
    for (const write of writes) settle(this.backlog.remove(write));
  }

  /** Ends a shared request. A write without a result stays in the queue. */
  private finishEach(results: Result[]): void {
    this.sharing.note(results);
    if (results.some((it) => it instanceof OutcomeUnknown)) this.session.gaps++;
    for (const [index, write] of [...this.backlog.sent].entries()) {
      const result = results[index];
      if (result instanceof Error) this.fail(this.backlog.remove(write), result);
      else if (result) this.backlog.remove(write).resolve(result);
    }
    this.backlog.sent.clear();
  }

  /** Tries the nodes in turn, until one may have received a write. Returns nothing if all writes were aborted. */
  private async deliver(): Promise<Answer | undefined> {
    const retry = this.nodes.retry(this.nodes.closing, this.session);
    let unanswered = 0;
    let withoutQuorum = 0;
    for (let node = this.nodes.current, renewals = 0; !this.nodes.isClosed; ) {
      if (!this.backlog.length) return undefined;
      let attempt: Attempt | undefined;
      try {
        await this.prepare(node);
        if (!this.backlog.length) return undefined;
        // Choose the write only now, because a more urgent one may have come meanwhile.
        const request = this.backlog.sendNext(this.sharing.isOffered && !this.sharing.alone);
        // The voters do not recognise a repeat, and the later writes must not wait for the end of a partition. So this
        // is not awaited here, and each error is final.
        if (/[?&]durability=quorum(&|$)/.test(request.path)) return this.nodes.ask(request, this.session);
        const nonce = crypto.getRandomValues(new Uint32Array(2)).join("-");
        const headers = { ...request.headers, "folkmoot-write": `${this.ticket}:${++this.number}:${nonce}` };
        attempt = { node, request: { ...request, headers, lane: "none" }, since: Date.now() };
        const answer = await this.nodes.sendInSession(node, attempt.request, this.session);
        this.confirmed = { node, atMs: performance.now() };
        if (LOCK_HEADER in headers) this.outage = undefined;
        return answer;
      } catch (error) {
        if (attempt && error instanceof OutcomeUnknown) {
          if (endsRepeats(error, false)) throw error;
          return await this.repeat(attempt);
        }
        if (error instanceof Refused && error.code === "no-quorum" && this.hasWaitedForQuorum(attempt)) {
          quorumRefusals.add(error);
          if (++withoutQuorum >= this.nodes.urls.length) throw error;
        }
        const failure = isStale(error) ? (error as Refused) : temporary(error);
        this.backlog.sent.clear();
        if (isStale(error)) {
          // Take a new id, because a copy of this process may use the old one.
          this.ticket = undefined;
          if (++renewals > RENEWALS_MAX) {
            const why = "refuses its own tickets, so nothing was written: each URL must lead to exactly one node";
            throw new Unavailable(`${this.nodes.urls[node]} ${why}`, { cause: error });
          }
        } else {
          unanswered = failure instanceof Refused ? 0 : unanswered + 1;
          // As in a read, one failure does not count, because it may come from an idle connection that was broken.
          if (unanswered > this.nodes.urls.length) this.followers.forEach((tell) => tell(failure));
          node = this.nodes.leave(node);
          await retry.after(failure);
        }
      }
    }
    throw new Unavailable("the client was closed before it sent this write");
  }

  /** Call this after the refusal `no-quorum`. All writes under the same locks share one wait. */
  private hasWaitedForQuorum(attempt?: Attempt): boolean {
    const locks = attempt?.request.headers[LOCK_HEADER];
    if (!locks) return false;
    if (this.outage?.locks !== locks) this.outage = { locks, sinceMs: performance.now() };
    return performance.now() - this.outage.sinceMs >= QUORUM_WAIT_MS;
  }

  /** Gets a ticket, unless the node has just answered. If the node hangs, the write stays unsent and can move. */
  private async prepare(node: number): Promise<void> {
    const last = this.confirmed;
    this.confirmed = undefined;
    if (last?.node === node && performance.now() - last.atMs < SILENCE_MS_MAX) return;
    const params = { previous: this.ticket };
    const { body } = await this.nodes.sendWatched(node, { ...request("GET", "/v1/ticket", { params }), lane: "none" });
    if (!body?.ticket) throw new Unavailable(`${this.nodes.urls[node]} returned no ticket: is it a Folkmoot node?`);
    this.ticket = body.ticket;
    this.sharing.isOffered = body.shared_writes === true;
  }

  private async repeat({ node, request, since }: Attempt): Promise<Answer> {
    const retry = this.nodes.retry();
    let cause: unknown = this.nodes.isClosed ? "the client was closed" : "it is too old to repeat";
    while (Date.now() - since < REPEAT_AGE_MS_MAX && !this.nodes.isClosed) {
      try {
        // Send a clock, even an empty one. A restarted node then first fetches the writes that it lost.
        return await this.nodes.sendInSession(node, request, this.session, undefined, "");
      } catch (error) {
        cause = error;
        // The writes of a refused shared request would be sent again, while its first attempt may still arrive.
        if (error instanceof Refused && coversFirstAttempt(error) && !request.path.startsWith(SHARED_PATH)) throw error;
        if (endsRepeats(error, true)) break;
        const [failure, ageMs] = [temporary(error), Date.now() - since];
        // Giving up early helps only if the next write has another node to go to.
        const besides = ageMs < this.nodes.timeoutMs ? node : undefined;
        if (ageMs >= this.session.failoverWaitMs && (await this.nodes.anyAnswers(besides))) break;
        if (this.followers.size && !(await this.nodes.anyAnswers())) this.followers.forEach((tell) => tell(failure));
        await retry.pause(failure);
      }
    }
    this.nodes.leave(node);
    throw new OutcomeUnknown(
      `${this.nodes.urls[node]} may have applied this write, but has not confirmed it. Read the state before you ` +
        `repeat the write. The cause: ${cause}`,
      { cause },
    );
  }
}

/** Returns a test of the documents of a write. A write without any, such as a push, can affect every request. */
function affectedBy(request: Request): (documents: string[]) => boolean {
  const [, collection, id] = /^\/v1\/(?:docs|nearest)\/([^/?]+)(?:\/([^?]+))?/.exec(request.path) ?? [];
  const [name] = id ? documentsOf(request) : [];
  // Other reads, such as that of a task, can show any document. Other calls, such as heartbeats, must not be held up.
  const showsAny = isRead(request) && !request.path.startsWith("/v1/cache/");
  const matches = (it: string) => (id ? it === name : collection ? it.startsWith(`${collection}/`) : showsAny);
  return (documents) => !documents.length || documents.some(matches);
}

function isStale(error: unknown): boolean {
  return error instanceof Refused && error.code === "stale-ticket";
}

/** A refusal of the token or of the ticket says nothing about the first attempt. Nor does that of a proxy. */
function coversFirstAttempt(error: Refused): boolean {
  const isAboutWrite = isFull(error) || (isFinal(error) && ![401, 403, 410].includes(error.status));
  return isAboutWrite && String(error.problem.type).startsWith("urn:folkmoot:");
}

/** True if the node would give each further repeat the same answer. The later writes must not wait for that. */
function endsRepeats(error: unknown, isRepeat: boolean): boolean {
  if (error instanceof Refused) return isLasting(error) || isFinal(error);
  const cause = error instanceof OutcomeUnknown ? error.cause : undefined;
  if (!(cause instanceof Refused)) return false;
  const isApplied = cause.problem.applied === true || cause.code === "not-replicated";
  return isApplied || (isRepeat && ["internal", "storage", "storage-full"].includes(cause.code));
}
