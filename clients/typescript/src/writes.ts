// Sends writes one at a time, in order. Each is applied at most once.
//
// A node recognises the repeat of a write by its idempotency key, but only if it has the first write. So after a lost
// answer, the write is repeated only at the same node. Any other node could be on the other side of a partition.

import { OutcomeUnknown, QueueFull, Refused, Unavailable, temporary } from "./errors.js";
import { type Answer, CLOCK, type Nodes, type Request } from "./nodes.js";
import type { Session } from "./retry.js";

/** The size limit for the bodies of all queued writes. It is twice the largest request that a node accepts. */
const QUEUE_BYTES_MAX = 16 << 20;
/** A write is never repeated later than this. By default, the nodes forget its key after twice this time. */
const REPEAT_AGE_MS_MAX = 12 * 3_600_000;

export class Writes {
  length = 0;
  /** Resolves when the latest write has its result. */
  last: Promise<void> = Promise.resolve();
  private bytes = 0;

  constructor(
    private nodes: Nodes,
    private session: Session,
    private queueMax: number,
  ) {}

  async add(request: Request): Promise<any> {
    const bytes = request.body?.length ?? 0;
    if (this.length >= this.queueMax || this.bytes + bytes > QUEUE_BYTES_MAX) {
      throw new QueueFull(
        `${this.length} writes with ${this.bytes} bytes wait for a node, and the limits are ${this.queueMax} writes ` +
          `and ${QUEUE_BYTES_MAX} bytes. This write was not queued: call flush() first`,
      );
    }
    this.length += 1;
    this.bytes += bytes;
    const keyed = { ...request, headers: { "idempotency-key": newKey(), ...request.headers } };
    const result = this.last.then(async () => {
      const answer = await this.deliver(keyed);
      this.session.succeeded(answer.headers.get(CLOCK));
      return answer.body;
    });
    const finish = () => {
      this.length -= 1;
      this.bytes -= bytes;
    };
    this.last = result.then(finish, finish);
    return await result;
  }

  /** Tries the nodes in turn, until one may have received the write. */
  private async deliver(request: Request): Promise<Answer> {
    const retry = this.nodes.retry(this.nodes.closing.signal, this.session);
    for (let node = this.nodes.current; !this.nodes.isClosed; node = this.nodes.leave(node)) {
      try {
        return await this.nodes.send(node, request, this.session.clock);
      } catch (error) {
        if (error instanceof OutcomeUnknown) return await this.repeat(node, request);
        await retry.after(temporary(error));
      }
    }
    throw new Unavailable("the client was closed before it sent this write");
  }

  private async repeat(node: number, request: Request): Promise<Answer> {
    // The wall clock also runs while the host is suspended.
    const [since, retry] = [Date.now(), this.nodes.retry()];
    let cause: unknown = "the client was closed";
    while (Date.now() - since < REPEAT_AGE_MS_MAX && !this.nodes.isClosed) {
      try {
        // Send a clock, even an empty one. A restarted node then first fetches the writes that it lost.
        return await this.nodes.send(node, request, this.session.clock ?? "");
      } catch (error) {
        cause = error;
        // The node checks the token before the key, so this refusal says nothing about the first attempt.
        if (error instanceof Refused && [401, 403].includes(error.status)) break;
        const failure = temporary(error);
        if (Date.now() - since >= this.session.failoverWaitMs && (await this.nodes.anyAnswers())) break;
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

/** `crypto.randomUUID` is missing on pages without TLS. */
function newKey(): string {
  return crypto.getRandomValues(new Uint32Array(4)).join("-");
}
