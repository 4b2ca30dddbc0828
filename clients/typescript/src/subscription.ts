// Subscriptions. Each has its own WebSocket, so a slow reader never delays another subscription.

import type { Places } from "./connections.js";
import type { Document, Fields } from "./documents.js";
import { Refused, Unavailable, Untrusted, refusal, temporary } from "./errors.js";
import { parse, stringify } from "./json.js";
import { LOCK_HEADER, currentMarks, headerOf } from "./marks.js";
import { CONNECT_TIMEOUT_MS, type Nodes, request } from "./nodes.js";
import type { Session } from "./retry.js";
import { type Scope, type Signal, onAbort, scope } from "./scopes.js";

const FEWER_BYTES = { deltas: true, gzip: true };
/** A generator that is dropped halfway never runs its `finally`. */
const dropped = new FinalizationRegistry<Scope>((life) => life.abort());

/** `synced` says that you now have all documents. It comes again if a node could not resume the subscription. */
export type Change<F = Fields> =
  | { event: "enter" | "update"; id: string; document: Document<F> }
  | { event: "leave"; id: string }
  | { event: "synced" };

/** A frame of the node, as docs/data/websocket.md describes it. */
export type Frame = Record<string, any>;

/** After a gap, the node sends all documents again. Only the differences reach the caller. */
export async function* changes<F>(source: AsyncIterable<Frame>): AsyncGenerator<Change<F>, void> {
  const texts = new Map<string, string>();
  let unconfirmed = new Set<string>();
  for await (const { event, collection, id, fields, siblings, etag, expired_fields, stale } of source) {
    unconfirmed.delete(id);
    if (event === "gap") {
      unconfirmed = new Set(texts.keys());
    } else if (event === "enter" || event === "update") {
      const [before, now] = [texts.get(id), stringify([fields, siblings, expired_fields])];
      texts.set(id, now);
      const document = { collection, id, fields, siblings, etag, ...given({ expired_fields, stale }) };
      if (before !== now) yield { event: before ? "update" : "enter", id, document };
    } else if (event === "leave" && texts.delete(id)) {
      yield { event, id };
    } else if (event === "synced") {
      for (const id of unconfirmed) if (texts.delete(id)) yield { event: "leave", id };
      unconfirmed.clear();
      yield { event };
    }
  }
}

function given(members: Frame): Frame {
  return Object.fromEntries(Object.entries(members).filter(([, value]) => value !== undefined));
}

export async function* events(nodes: Nodes, session: Session, options: Frame, signal?: Signal) {
  const life = scope([nodes.closing, signal]);
  if (life.aborted) return;
  takePlace(nodes.limits.subscriptions, life);
  const owner = {};
  dropped.register(owner, life, owner);
  let [node, retry, since] = [nodes.current, nodes.retry(life, session), options.since as string | undefined];
  try {
    while (!life.aborted) {
      let isSubscribed = false;
      let { clock } = session;
      const subscribe = { ...FEWER_BYTES, ...options, type: "subscribe", sub: "s", since, clock };
      const attempt = scope([life]);
      if (nodes.urls.length > 1) void nodes.abortIfHung(node, attempt);
      try {
        for await (const frame of frames(nodes, node, subscribe, attempt)) {
          // The socket can still hold frames that arrived before the abort.
          if (life.aborted) return;
          if (frame.type !== "subscribed" && frame.type !== "event") continue;
          isSubscribed = true;
          retry.onCaughtUp();
          // The clock of an event covers that of the event before it.
          session.advance(clock, frame.clock);
          clock = frame.clock ?? clock;
          since = frame.position ?? since;
          if (frame.type === "event") yield frame;
        }
      } catch (error) {
        const failure = temporary(error);
        if (isSubscribed && !(error instanceof Refused) && !attempt.aborted) {
          // Only the same node can resume without sending all documents again.
          await (retry = nodes.retry(life, session)).pause(failure);
        } else {
          node = (node + 1) % nodes.urls.length;
          await retry.after(failure);
        }
      } finally {
        attempt.abort();
      }
    }
  } finally {
    dropped.unregister(owner);
    life.abort();
  }
}

/** Keeps a place until `life` aborts. It does not wait for one, because the other subscriptions may never end. */
function takePlace(places: Places, life: Scope): void {
  const place = places.tryTake();
  if (place === undefined) {
    life.abort();
    const advice = "end one, or subscribe to a shorter prefix that covers several";
    throw new Unavailable(`${places.count} subscriptions are open, which is the limit: ${advice}`);
  }
  onAbort(life, () => places.give(place));
}

/** The frames of one connection. An event is acknowledged when the caller asks for the next frame. */
async function* frames(nodes: Nodes, node: number, subscribe: object, signal: Signal): AsyncGenerator<Frame> {
  const ask = (method: string, path: string) => nodes.send(node, request(method, path), "", CONNECT_TIMEOUT_MS, signal);
  if (nodes.platform.needsLogin && nodes.headers.authorization) await ask("POST", "/v1/login");
  const socket = new Socket(nodes, nodes.urls[node]!, signal);
  try {
    if (!(await socket.next(CONNECT_TIMEOUT_MS))) {
      // A WebSocket does not say why it failed. A plain request does.
      await ask("GET", "/v1/ws").catch((error) => {
        if (error instanceof Refused ? [401, 403, 404].includes(error.status) : error instanceof Untrusted) throw error;
      });
      throw new Unavailable(`cannot open a WebSocket to ${nodes.urls[node]}. A proxy must forward the header Upgrade`);
    }
    socket.send(subscribe);
    for (let frame; (frame = await socket.next(nodes.timeoutMs)); ) {
      if (frame.type === "error") throw refusal(frame.problem.status, JSON.stringify(frame.problem));
      yield frame;
      if (frame.type === "event") socket.send({ type: "ack", seq: frame.seq });
    }
    throw new Unavailable(`the connection to ${nodes.urls[node]} broke`);
  } finally {
    socket.life.abort();
  }
}

class Socket {
  readonly life: Scope;
  private socket: WebSocket;
  /** The node sends only 64 KiB ahead of the acknowledgements. So this list cannot grow further. */
  private received: (string | ArrayBuffer)[] = [];
  /** The documents that deltas refer to. The node limits their size. */
  private texts = new Map<string, Uint8Array>();
  private wake = () => {};

  constructor(nodes: Nodes, url: string, signal: Signal) {
    const locks = headerOf(currentMarks(nodes.platform.marks), nodes.platform.heldLocks);
    this.socket = nodes.platform.socket(url, { ...nodes.headers, ...(locks && { [LOCK_HEADER]: locks }) });
    this.socket.binaryType = "arraybuffer";
    this.life = scope([signal]);
    this.socket.onclose = this.socket.onerror = () => this.life.abort();
    this.socket.onmessage = ({ data }) => {
      this.received.push(data);
      this.wake();
    };
    const close = () => {
      this.socket.close();
      this.wake();
    };
    this.life.aborted ? close() : this.life.listen(close);
  }

  send(frame: object): void {
    if (this.socket.readyState === this.socket.OPEN) this.socket.send(JSON.stringify(frame));
  }

  /** Returns nothing if the connection has ended, or if the node does not answer a ping. */
  async next(timeoutMs: number): Promise<Frame | undefined> {
    const halfMs = Math.min(timeoutMs / 2, 2 ** 31 - 1);
    for (let half = 0; half < 2 && !this.received.length && !this.life.aborted; half++) {
      if (half) this.send({ type: "ping" });
      let timer: ReturnType<typeof setTimeout> | undefined;
      await new Promise<void>((resolve) => (timer = setTimeout((this.wake = resolve), halfMs)));
      clearTimeout(timer);
    }
    const message = this.received.shift();
    try {
      return message ? this.rebuild(parse(typeof message === "string" ? message : await gunzip(message))) : undefined;
    } catch (cause) {
      throw new Unavailable(`cannot understand a frame of the node: ${cause}`, { cause });
    }
  }

  /** Replaces the delta of an event with the whole document. */
  private rebuild({ delta, ...frame }: Frame): Frame {
    const [name, parts]: [string, (string | [number, number])[]] = [`${frame.collection}/${frame.id}`, delta?.parts];
    if (parts?.length) {
      const [old, encoder] = [this.texts.get(name)!, new TextEncoder()];
      const text = concat(parts.map((it) => (typeof it === "string" ? encoder.encode(it) : old.subarray(...it))));
      this.texts.set(name, text);
      Object.assign(frame, parse(new TextDecoder().decode(text)));
    }
    for (const name of delta?.forget ?? []) this.texts.delete(name);
    // A node of 0.5 sends none, and a missing ETag must not pass for no condition.
    if (frame.fields) frame.etag ??= "";
    return frame;
  }
}

function gunzip(packed: ArrayBuffer): Promise<string> {
  return new Response(new Response(packed).body!.pipeThrough(new DecompressionStream("gzip"))).text();
}

function concat(pieces: Uint8Array[]): Uint8Array {
  const whole = new Uint8Array(pieces.reduce((sum, piece) => sum + piece.length, 0));
  let at = 0;
  for (const piece of pieces) {
    whole.set(piece, at);
    at += piece.length;
  }
  return whole;
}
