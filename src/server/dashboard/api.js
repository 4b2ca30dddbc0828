// Sends requests to the node. All URLs are relative, so the dashboard also works under a path of a proxy.

import { useEffect, useState } from './vendor/hooks.js';
import { signal } from './vendor/signals.js';
import { watch } from './watch.js';

/** A write may wait for a quorum. A node that takes longer than this counts as silent. */
const TIMEOUT_MS = 10_000;
const REFRESH_MS = 2_000;
/** A watch does not report everything. For example, a new schema can change the values of documents. */
const WATCHED_REFRESH_MS = 30_000;
/** For answers that also change with time, such as the state of a lease. */
export const TIMED_REFRESH_MS = 5_000;
/** The times for documents that can change many times per second, such as tasks. */
export const BUSY = { everyMs: TIMED_REFRESH_MS, pauseMs: 1_000 };
/** A hidden tab checks at this interval whether it is visible again. */
const HIDDEN_MS = 500;
/** The pause after a request is at least its duration times this factor. So a slow node gets fewer requests. */
const PAUSE_FACTOR = 4;

const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
const OFFSET = new Date().toTimeString().replace(/.*GMT([+-]\d{4}).*/, '$1');
/** The node parses the times that the user types. It uses the offset if it does not know the name of the zone. */
export const ZONE = `${timeZone},${OFFSET}`;

/** The problem type of the first answer with status 401. Null if there was no such answer. */
export const needsLogin = signal(null);
export const logoutFailure = signal(null);

/** Returns the JSON of the answer. Throws an error with a text for the user, and the `status` if there is one. */
export async function request(method, path, { body, headers, timeoutMs = TIMEOUT_MS } = {}) {
  let answer, json;
  try {
    answer = await fetch(path, {
      method,
      headers: { ...headers, ...(body && { 'content-type': 'application/json' }) },
      body: body && JSON.stringify(body),
      cache: 'no-store',
      signal: AbortSignal.timeout(timeoutMs),
    });
    json = JSON.parse(await answer.text(), keepLargeIntegers);
  } catch {
    const advice = method === 'GET' ? '' : ' It may have received the request: check before you repeat it.';
    throw new Error(`The node does not answer.${advice}`);
  }
  if (answer.status === 401) needsLogin.value ??= String(json.type);
  if (!answer.ok) throw Object.assign(new Error(json.detail ?? `Status ${answer.status}`), { status: answer.status });
  return json;
}

/** Reads all pages of a list. `path` must have a query. */
async function readPages(path) {
  const list = await request('GET', path);
  while (list.next) {
    const { items, next } = await request('GET', `${path}&after=${encodeURIComponent(list.next)}`);
    list.items.push(...items);
    list.next = next;
  }
  return list;
}

/** The token of the login, or null. Scripts cannot read the cookie, but only a valid one passes this request. */
export async function readLogin() {
  const answer = await fetch('v1/login', { method: 'POST', signal: AbortSignal.timeout(TIMEOUT_MS) });
  return (await answer.json()).token ?? null;
}

/** Only the node can delete the cookie. Somebody who walks away from the browser must know if it has not. */
export async function logOut() {
  logoutFailure.value = null;
  try {
    await request('DELETE', 'v1/login');
    location.reload();
  } catch ({ status, message }) {
    const cause = status ? message : 'the node does not answer';
    const advice = 'Try again, or delete the cookies of this site.';
    logoutFailure.value = new Error(`The logout has failed, so you are still logged in: ${cause}. ${advice}`);
  }
}

/** JavaScript rounds integers above 2^53. Two different values would then look the same. */
export function keepLargeIntegers(_key, value, context) {
  return Number.isInteger(value) && !Number.isSafeInteger(value) && context ? JSON.rawJSON(context.source) : value;
}

/** Encodes `collection/id` for a path. */
export function pathOf(name) {
  const [collection, ...id] = name.split('/');
  return `${encodeURIComponent(collection)}/${encodeURIComponent(id.join('/'))}`;
}

/**
 * Keeps the answer of a path current while the tab is visible. Returns a function that stops it.
 *
 * `watch` is the start of the names of documents. The path is then read after each of their changes, but with a pause
 * of at least `pauseMs`. `everyMs` is the time between two reads without a change. It can be a function.
 * With `allPages`, the path is a list, and the answer has all its items.
 */
export function follow(path, { watch: prefix, everyMs, pauseMs = 0, allPages }, onAnswer) {
  let timer, isStopped, isReading, isWatched, hasChanged, hasFailed, readAt, pause;
  async function read() {
    if (document.hidden) return void (timer = setTimeout(read, HIDDEN_MS));
    const began = performance.now();
    [isReading, hasChanged] = [true, false];
    const reading = allPages ? readPages(path) : request('GET', path);
    const answer = await reading.then((data) => ({ data }), (error) => ({ error }));
    if (isStopped) return;
    [isReading, readAt, hasFailed] = [false, performance.now(), answer.error && answer.error.status !== 404];
    pause = Math.max(pauseMs, Math.min((readAt - began) * PAUSE_FACTOR, TIMEOUT_MS));
    onAnswer(answer);
    if ([401, 403].includes(answer.error?.status)) stop();
    else plan();
  }
  function interval() {
    if (prefix === undefined) return (typeof everyMs === 'function' ? everyMs() : everyMs) ?? REFRESH_MS;
    return hasChanged ? 0 : isWatched && !hasFailed ? (everyMs ?? WATCHED_REFRESH_MS) : REFRESH_MS;
  }
  function plan() {
    clearTimeout(timer);
    if (!isReading) timer = setTimeout(read, (readAt ?? 0) + Math.max(interval(), pause ?? 0) - performance.now());
  }
  function stop() {
    isStopped = true;
    clearTimeout(timer);
    unwatch?.();
  }
  const unwatch = prefix === undefined ? null : watch(prefix, (isLive) => {
    [isWatched, hasChanged] = [isLive, hasChanged || isLive];
    plan();
  });
  read();
  return stop;
}

/**
 * Returns `{ data, error }` of a path, and keeps it current as `follow` does. A new `version` reads it at once. Without
 * a path, it reads nothing.
 */
export function useAnswer(path, { version, ...options } = {}) {
  const [state, setState] = useState({});
  useEffect(() => {
    // If the node is silent or busy, the page shows the last data and the error.
    const keeps = (old, { error }) => old.path === path && error && !(error.status < 429);
    const onAnswer = (answer) => setState((old) => ({ ...(keeps(old, answer) && old), ...answer, path }));
    return path ? follow(path, options, onAnswer) : undefined;
  }, [path, version, options.watch]);
  return state.path === path ? state : {};
}
