// Sends requests to the nodes, and moves to the next node after a failure.

import { type Lane, type Limits, Places, limitsOfNode } from "./connections.js";
import { type FolkmootError, OutcomeUnknown, Refused, Unavailable } from "./errors.js";
import { abortedTooLate, isCrowded, isLasting, refusal, temporary } from "./errors.js";
import { Holders, RELEASE_MS_MAX, endsWithin } from "./holders.js";
import { encode, parse, stringify } from "./json.js";
import type { MarkContext } from "./marks.js";
import { type Backoff, Retry, type Session, type Warn } from "./retry.js";
import { Scope, type Signal, scope, sleep } from "./scopes.js";

export const CLOCK = "folkmoot-clock";
export const CONNECT_TIMEOUT_MS = 3_000;
/** After this time without an answer, the client checks that the node still runs. */
export const SILENCE_MS_MAX = 1_000;
/** The time limit of that check. Even a busy node answers it at once. */
export const PROBE_TIMEOUT_MS = 2_000;
/** The time limit of one decision. A node waits 5 s for the voters, and then answers with an error. */
export const DECISION_MS = 6_000;
/** This long after the end of a caller's wait, a node gets a first check, with this shorter limit. */
const [OVERDUE_MS, OVERDUE_TIMEOUT_MS] = [100, 400];
/** While an answer is overdue, the client looks this often whether its node still runs. */
const LOOK_MS = 250;
/** After an abort, the caller waits this long for the withdrawal of its request. The rest happens in the background. */
export const WITHDRAWAL_WAIT_MS = 200;
/** A POST to these paths changes nothing. */
const SEARCHES = /^\/v1\/(nearest\/|knowledge\/similar|assign|results|schemas\/[^/]+\/check)/;

/** The options of `fetch`. Its `signal` is made on demand, so a platform that can listen to `scope` saves that cost. */
export class HttpRequest {
  readonly redirect = "manual";
  readonly cache = "no-store";

  constructor(
    readonly method: string,
    readonly headers: Record<string, string>,
    readonly body: Uint8Array<ArrayBuffer> | undefined,
    readonly scope: Scope,
  ) {}

  get signal(): AbortSignal {
    return this.scope.signal;
  }
}

/** The parts of a `Response` that the client uses. */
export interface HttpResponse extends Pick<Response, "ok" | "status" | "text"> {
  readonly headers: Pick<Headers, "get">;
}

/** The parts that differ between a browser and Node. */
export interface Platform {
  /** `url` starts with `node`, the address of its node. Requests of different lanes should share no connection. */
  fetch(url: string, init: HttpRequest, node: string, lane: Lane | "none"): Promise<HttpResponse>;
  /** Returns an error if `failure` proves that nothing was sent. */
  unsent(url: string, failure: unknown): Unavailable | undefined;
  socket(url: string, headers: Record<string, string>): WebSocket;
  /** True if `socket` cannot send headers. */
  needsLogin: boolean;
  hasUnixSockets: boolean;
  /** Gets the chance to warn before each request, if something in the program will make that request hang. */
  warnOfHang?(warn: Warn): void;
  /** Tells under which locks the running code was started. All clients must share it. */
  marks?: MarkContext;
  /** The locks of each `folkmoot lock run` around this program. */
  heldLocks?: string;
  /** The default suits Node. */
  limits?: Limits;
  /** Gets the signal that aborts when the client is closed. */
  attach?(closing: Scope): void;
  /** Calls `listener` if the program is told to end. The program ends after you have called the result. */
  delayExit?(listener: (isUrgent: boolean) => void): () => void;
}

export interface CallOptions {
  /** Makes the call reject with the signal's reason, or with `OutcomeUnknown` if a node may have its write. */
  signal?: AbortSignal;
}

export interface RequestOptions extends CallOptions {
  body?: unknown;
  params?: Record<string, string | number | boolean | undefined>;
  headers?: Record<string, string | undefined>;
}

export interface Request {
  method: string;
  path: string;
  body?: Uint8Array<ArrayBuffer>;
  headers: Record<string, string>;
  /** The default is `calls`. With `none`, the sender itself limits how many such requests run at once. */
  lane?: Lane | "none";
  /** Releases what the answer grants, after an abort. It gets the body, or nothing if no answer came. */
  undo?: (body?: any) => Promise<void>;
}

export interface Answer {
  body: any;
  headers: HttpResponse["headers"];
}

/** Encodes the body now, so that each repeat has the same bytes. Leaves out parameters that are undefined. */
export function request(method: string, path: string, { body, params, headers }: RequestOptions = {}): Request {
  if (!path.startsWith("/") || /\/\.\.?(\/|$)/.test(path)) {
    throw new TypeError(`a path must start with a slash, and cannot have \`.\` or \`..\` between slashes: ${path}`);
  }
  if (body !== undefined && /^(GET|HEAD)$/i.test(method)) throw new TypeError("a GET cannot have a body: use `params`");
  const named: Record<string, string> = body === undefined ? {} : { "content-type": "application/json" };
  for (const name of Object.keys(headers ?? {})) {
    if (headers![name] !== undefined) named[name.toLowerCase()] = headerValue(name, headers![name]);
  }
  return {
    method: method.toUpperCase(),
    path: params ? path + queryOf(params) : path,
    body: body === undefined ? undefined : encode(stringify(body)),
    headers: named,
  };
}

function queryOf(params: NonNullable<RequestOptions["params"]>): string {
  let query = "";
  for (const name of Object.keys(params)) {
    if (params[name] !== undefined) query += `${query ? "&" : "?"}${name}=${encodeURIComponent(params[name])}`;
  }
  return query;
}

/** An error of the HTTP library would come too late: it looks like a lost answer, so a write would be repeated. */
function headerValue(name: string, value: string): string {
  const text = String(value).trim();
  if (/^[\w!#$%&'*+.^`|~-]+$/.test(name) && /^[\t -~\x80-\xff]*$/.test(text)) return text;
  throw new TypeError(`the header \`${name}\` has a character that HTTP does not allow`);
}

/** True if the request changes nothing. */
export function isRead({ method, path }: Request): boolean {
  return method === "GET" || SEARCHES.test(path);
}

/** Encodes a name as one part of a path. */
export function segment(name: string): string {
  if (typeof name !== "string") throw new TypeError(`a name must be a string, and not of the type ${typeof name}`);
  if (!name) throw new TypeError("a name is empty");
  return encodeURIComponent(name);
}

export function randomHex(bytes: number): string {
  const random = crypto.getRandomValues(new Uint8Array(bytes));
  return Array.from(random, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

export function socketUrl(url: string): string {
  return `${url.replace("http", "ws")}/v1/ws`;
}

export function isLocal(url: string): boolean {
  return /^(localhost|127(\.\d+){3}|\[::1\])$/.test(new URL(url).hostname);
}

export class Nodes {
  readonly urls: string[];
  readonly headers: Record<string, string>;
  readonly closing = new Scope();
  readonly holders = new Holders();
  readonly limits: Limits;
  current = 0;
  /** The places of each lane at each node. A node that hangs fills only its own. */
  private lanes = new Map<string, Places>();
  /** The last check of each node. All waiting requests share it. */
  private checks = new Map<number, { hangs: Promise<boolean>; endedMs: number }>();
  /** The attempts that end if their node hangs. */
  private watched = new Map<Scope, number>();

  constructor(
    readonly platform: Platform,
    urls: string[],
    token: string | undefined,
    private backoff: Backoff,
    readonly timeoutMs: number,
    readonly warn: Warn,
  ) {
    if (!urls.length) throw new TypeError("a client needs the URL of at least one node");
    this.limits = platform.limits ?? limitsOfNode();
    // A token from a file ends with a line break.
    token = token?.trim();
    // Without a token, a client on the node's host is an admin. So a token that failed to load must not pass.
    if (token === "") {
      throw new TypeError("the token is empty: pass a token, or leave out `token` and unset FOLKMOOT_TOKEN");
    }
    if (token && !/^fmt1_[!-~]+$/.test(token)) {
      throw new TypeError("a token starts with `fmt1_`: `folkmoot token create` prints one if you add --bearer");
    }
    this.urls = urls.map((url) => (platform.hasUnixSockets && /^unix:./.test(url) ? url : checked(url, !!token)));
    // Without "folkmoot-strict", a node of version 0.5 creates documents that do not fit their reserved collection.
    this.headers = { "folkmoot-strict": "1", ...(token ? { authorization: `Bearer ${token}` } : {}) };
  }

  get isClosed(): boolean {
    return this.closing.aborted;
  }

  retry(signal: Signal = this.closing, session?: Session, isPatient = false): Retry {
    return new Retry(this.backoff, this.urls.length, this.warn, signal, session, isPatient);
  }

  /** Returns the node after `node`. New requests start there too. */
  leave(node: number): number {
    const following = (node + 1) % this.urls.length;
    if (this.current === node) this.current = following;
    return following;
  }

  /** One attempt at one node. */
  async send(node: number, request: Request, clock?: string, timeoutMs = this.timeoutMs, signal?: Signal) {
    if (this.isClosed) throw new Unavailable("the client is closed");
    this.platform.warnOfHang?.(this.warn);
    const [url, attempt] = [this.urls[node]!, scope([this.closing, signal], timeoutMs)];
    const headers = Object.assign({}, this.headers, request.headers);
    if (clock !== undefined) headers[CLOCK] = clock;
    const { lane = "calls" } = request;
    const places = this.placesOf(node, lane);
    const place = places && (places.tryTake() ?? (await places.take(attempt)));
    if (places && place === undefined) {
      throw new Unavailable(`all connections to ${url} were busy, so the request was not sent: send fewer at once`);
    }
    let response: HttpResponse, body: any;
    try {
      const init = new HttpRequest(request.method, headers, request.body, attempt);
      response = await this.platform.fetch(url + request.path, init, url, lane);
      body = await response.text();
      const media = response.ok ? response.headers.get("content-type") : null;
      if (media?.startsWith("application/json")) body = parse(body);
      if (media?.startsWith("text/html") && request.path.startsWith("/v1/")) throw new Error("it sent a web page");
    } catch (cause) {
      throw this.platform.unsent(url, cause) ?? new OutcomeUnknown(`${url} did not answer: ${cause}`, { cause });
    } finally {
      attempt.abort();
      places?.give(place!);
    }
    if (!response.ok) throw refusal(response.status, body, response.headers.get(CLOCK));
    return { body, headers: response.headers } satisfies Answer;
  }

  /** Like `send`, but ends early if this node hangs while another node answers. */
  async sendWatched(node: number, request: Request, clock?: string, timeoutMs?: number, signal?: Signal) {
    if (request.undo && signal && !signal.aborted) {
      const [id, cut] = [randomHex(16), new Scope()];
      const named = { ...request, undo: undefined, headers: { ...request.headers, "folkmoot-wait": id } };
      const asking: Promise<Answer> = this.sendWatched(node, named, clock, timeoutMs, cut);
      if (await endsWithin(asking, undefined, signal)) return asking;
      await endsWithin(this.holders.hold(this.revoke(node, id, asking, cut, request.undo)), WITHDRAWAL_WAIT_MS);
      throw new Unavailable("the request was withdrawn");
    }
    if (this.urls.length === 1) return this.send(node, request, clock, timeoutMs, signal);
    const attempt = scope([signal]);
    void this.abortIfHung(node, attempt);
    try {
      return await this.send(node, request, clock, timeoutMs, attempt);
    } catch (error) {
      const hangs = attempt.aborted && !signal?.aborted;
      throw hangs ? new OutcomeUnknown(`${this.urls[node]} has stopped answering`) : error;
    } finally {
      attempt.abort();
    }
  }

  /** Like `sendWatched`, and keeps the clock of the answer. It sends `blank` if the session has no clock yet. */
  async sendInSession(node: number, request: Request, session: Session, signal?: Signal, blank?: string) {
    const sent = session.clock;
    try {
      const answer: Answer = await this.sendWatched(node, request, sent ?? blank, this.timeoutMs, signal);
      session.advance(sent, answer.headers.get(CLOCK));
      return answer;
    } catch (error) {
      if (error instanceof Refused) session.advance(sent, error.clock);
      throw error;
    }
  }

  /**
   * Tries each node, and goes on only while one is behind the session.
   * Only a read is repeated after a node may have received it.
   */
  async ask(request: Request, session: Session, staysIfCrowded = false, signal?: Signal): Promise<Answer> {
    const retry = this.retry(signal, session);
    for (;;) {
      signal?.throwIfAborted();
      const failures: FolkmootError[] = [];
      // Allow one extra attempt if the first got no answer. It may have used an idle connection that was broken.
      const extraUntil = performance.now() + this.timeoutMs / 2;
      const extra = () => (failures[0] instanceof Refused || performance.now() > extraUntil ? 0 : 1);
      for (let node = this.current; failures.length < this.urls.length + extra(); ) {
        try {
          return await this.sendInSession(node, request, session, signal);
        } catch (error) {
          const mayBeApplied = error instanceof OutcomeUnknown && !isRead(request);
          if (signal?.aborted) throw mayBeApplied ? abortedTooLate(signal) : signal.reason;
          if (staysIfCrowded && isCrowded(error)) throw error;
          failures.push(temporary(error));
          node = this.leave(node);
          if (mayBeApplied) throw error;
        }
      }
      if (!(await retry.waitForCatchUp(failures))) {
        const last = failures.find(isLasting) ?? failures.at(-1);
        throw last instanceof OutcomeUnknown ? new Unavailable(last.message) : last;
      }
    }
  }

  /** Repeats a request at any node until it gets a final answer. A repeat of this request must do no harm. */
  async insist(request: Request, timeoutMs: number, signal?: Signal, totalMs?: number, pauseMsMax?: number) {
    const all = scope([this.closing, signal], totalMs);
    const retry = this.retry(all, undefined, true);
    const call: Request = { lane: "leases", ...request };
    let cause = "";
    try {
      for (let node = this.current; !all.aborted; ) {
        try {
          return (await this.sendWatched(node, call, undefined, timeoutMs, all)).body;
        } catch (error) {
          const failure = temporary(error);
          if (!all.aborted) cause = `: ${failure.message}`;
          if (!signal?.aborted) node = this.leave(node);
          await retry.after(failure, pauseMsMax);
        }
      }
    } finally {
      all.abort();
    }
    throw new Unavailable(`no node confirmed ${request.method} ${request.path} in time${cause}`);
  }

  /**
   * Runs `wait`, which should end by itself after `waitMs`. Then only a node that runs gets more time, to finish one
   * decision. A wait of 0 only forbids waiting for others. It is no time limit, so a slow node gets the usual check.
   * `lastFailure` tells why no node has decided, if that is known.
   */
  async within<T>(
    waitMs: number,
    signal: Signal | undefined,
    wait: (signal: Signal) => Promise<T>,
    lastFailure?: () => FolkmootError | undefined,
  ) {
    const limit = scope([signal], waitMs + DECISION_MS);
    void sleep(waitMs + OVERDUE_MS, limit).then(async () => {
      for (let ms = waitMs ? OVERDUE_TIMEOUT_MS : PROBE_TIMEOUT_MS; !limit.aborted; ms = PROBE_TIMEOUT_MS) {
        const node = this.current;
        if (!(await this.answers(node, ms))) {
          if (!(await this.anyAnswers(node, ms))) return limit.abort();
          for (const [attempt, at] of this.watched) if (at === node) attempt.abort();
        }
        await sleep(LOOK_MS, limit);
      }
    });
    try {
      return await wait(limit);
    } catch (error) {
      signal?.throwIfAborted();
      if (!limit.aborted) throw error;
      const cause = lastFailure?.();
      const why = cause?.message ?? `check ${this.urls.join(", ")}`;
      throw new Unavailable(`no node has decided within ${waitMs} ms (\`waitMs\`): ${why}`, { cause });
    } finally {
      limit.abort();
    }
  }

  /** True if a node other than `besides` answers. Otherwise this client may be offline. */
  anyAnswers(besides?: number, ms?: number): Promise<boolean> {
    const others = [...this.urls.keys()].filter((node) => node !== besides);
    const probes = others.map(async (node) => (await this.answers(node, ms)) || Promise.reject());
    return Promise.any(probes).catch(() => false);
  }

  /** Aborts `attempt` if its node hangs while another node answers. */
  async abortIfHung(node: number, attempt: Scope): Promise<void> {
    this.watched.set(attempt, node);
    while (!attempt.aborted) {
      await sleep(SILENCE_MS_MAX, attempt);
      if (!attempt.aborted && (await this.hangs(node))) attempt.abort();
    }
    this.watched.delete(attempt);
  }

  /** An abort does not close the connection, because a grant may be on its way, and somebody must release it. */
  private async revoke(node: number, id: string, asking: Promise<Answer>, cut: Scope, undo: Request["undo"]) {
    const withdrawal: Request = { ...request("DELETE", `/v1/waits/${id}`), lane: "probes" };
    const limit = scope([], RELEASE_MS_MAX);
    const ended = asking.finally(() => limit.abort()).catch(() => {});
    // The withdrawal asks the node to answer now. It can overtake the request, so it is repeated.
    for (let pauseMs = 20; !limit.aborted; pauseMs *= 2) {
      await this.send(node, withdrawal, undefined, RELEASE_MS_MAX).catch(() => {});
      await sleep(pauseMs, limit);
    }
    cut.abort();
    await ended;
    await asking.then(
      ({ body }) => undo?.(body),
      (error) => (error instanceof OutcomeUnknown ? undo?.() : undefined),
    );
  }

  private placesOf(node: number, lane: Lane | "none"): Places | undefined {
    if (lane === "none") return undefined;
    const key = `${node} ${lane}`;
    if (!this.lanes.has(key)) this.lanes.set(key, new Places(this.limits.lanes[lane]));
    return this.lanes.get(key);
  }

  answers(node: number, timeoutMs = PROBE_TIMEOUT_MS): Promise<boolean> {
    return this.send(node, { ...request("GET", "/healthz"), lane: "probes" }, undefined, timeoutMs).then(
      () => true,
      (error) => error instanceof Refused && error.status < 500,
    );
  }

  private hangs(node: number): Promise<boolean> {
    const last = this.checks.get(node);
    if (last && performance.now() - last.endedMs < SILENCE_MS_MAX) return last.hangs;
    const check = { hangs: this.answers(node).then((answers) => !answers && this.anyAnswers(node)), endedMs: Infinity };
    this.checks.set(node, check);
    return check.hangs.finally(() => (check.endedMs = performance.now()));
  }
}

function checked(text: string, hasToken: boolean): string {
  // The message does not quote the URL, because it may contain a secret.
  if (!/^https?:\/\/[^@?#]+$/.test(text)) {
    throw new TypeError("the URL of a node must look like https://host:7117 or http://127.0.0.1:7117");
  }
  if (!URL.canParse(text)) throw new TypeError("the URL of a node has an invalid host or port");
  const url = new URL(text);
  if (hasToken && url.protocol === "http:" && !isLocal(text)) {
    throw new TypeError(`${text} is not encrypted, so others could read the token: use https://`);
  }
  return url.href.replace(/\/+$/, "");
}
