// Messages between workers and agents. The manual is docs/fleet/messages.md in the repository.

import { type CallOptions, request, segment } from "./nodes.js";
import { checkOptions, signalOf } from "./options.js";
import type { Frame } from "./subscription.js";
import type { Writes } from "./writes.js";

export type Priority = "low" | "normal" | "high" | "urgent";

export interface SendOptions extends CallOptions {
  /** The name of the sender. The default is `anonymous`. */
  from?: string;
  priority?: Priority;
  /** The default is 7 days. */
  ttlMs?: number;
  /** A repeat with the same id is the same message. */
  id?: string;
  /** Sends the message among the agents of this task. */
  task?: string;
}

export interface InboxOptions {
  groups?: string[];
  /** Reads the messages among the agents of this task instead. */
  task?: string;
}

export interface Sent {
  id: string;
  /** The ids of older messages that the full mailbox has dropped, although a receiver may not have them yet. */
  dropped: string[];
}

export interface Message<B = unknown> {
  event: "message";
  body: B;
  id: string;
  from: string;
  to: string;
  priority: Priority;
  /** Set if a node made the body. */
  kind: "knowledge" | "contradiction" | "conflict" | null;
  /** The name of the token that sent the message. */
  token: string | null;
  atMs: number;
  position: string;
}

/** The mailbox `to` was full, and has dropped at least one message that you had not acknowledged. */
export interface Dropped {
  event: "dropped";
  to: string;
  priority: Priority;
  position: string;
}

type Events = (options: { kind: string } & Frame, signal?: AbortSignal) => AsyncIterable<Frame>;

/** The messages for one receiver. `Client.inbox` returns one. */
export class Inbox<B = unknown> {
  #events: Events;
  #writes: Writes;
  #path: string;
  #options: InboxOptions & { name: string };

  constructor(events: Events, writes: Writes, name: string, options: InboxOptions) {
    checkOptions("inbox", options, ["groups", "task"]);
    if (!Array.isArray(options.groups ?? [])) throw new TypeError("`groups` must be an array of names");
    if ([name, ...(options.groups ?? [])].some((it) => String(it).startsWith("group:"))) {
      throw new TypeError('give your own name, and the groups without `group:`: inbox("ash", { groups: ["ops"] })');
    }
    this.#events = events;
    this.#writes = writes;
    this.#path = `/v1/inboxes/${segment(name)}`;
    this.#options = { ...options, name };
  }

  /**
   * Yields each message that is not acknowledged, and then the new ones. One subscription never yields a message twice.
   * `since` is the position of an item that you have handled.
   */
  subscribe(options: { since?: string; signal?: AbortSignal } = {}): AsyncGenerator<Message<B> | Dropped, void> {
    checkOptions("subscribe", options, ["since", "signal"]);
    return items<B>(this.#events({ ...this.#options, kind: "messages", since: options.since }, options.signal));
  }

  /** Acknowledges this item or position, and all earlier ones. The client queues this like any write. */
  async acknowledge(item: Message<B> | Dropped | string, options?: CallOptions): Promise<void> {
    const signal = signalOf("acknowledge", options);
    const body = { position: typeof item === "string" ? item : item.position, task: this.#options.task };
    await this.#writes.add(request("POST", `${this.#path}/acknowledge`, { body }), "normal", signal);
  }
}

async function* items<B>(frames: AsyncIterable<Frame>): AsyncGenerator<Message<B> | Dropped, void> {
  for await (const { event, body, id, from, to, priority, kind, token, at_ms: atMs, position } of frames) {
    if (event === "message") yield { event, body, id, from, to, priority, kind, token, atMs, position };
    if (event === "dropped") yield { event, to, priority, position };
  }
}
