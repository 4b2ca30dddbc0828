// The state that all pages share: the lag of the members, the conflicts, the alerts, and the age of this data.

import { computed, signal } from './vendor/signals.js';
import { follow, keepLargeIntegers, needsLogin } from './api.js';
import { handleFrame, setSender } from './watch.js';

/** Members report every 400 ms. No subscription announces these reports. */
const LAG_EVERY_MS = 400;
/** The answer grows with the cluster. So 200 members are read once per second. */
const LAG_MS_PER_MEMBER = 5;
/** A larger matrix is hard to read. So it shows only the rows and columns with the most missing writes. */
export const AXIS_MAX = 10;
/** The node answers a ping each second. After this silence, the data counts as old. */
const SILENCE_MS = 4_000;
const RECONNECT_MS = 1_000;
const PUBLISH_MS = 100;
/** The page holds at most this many waiting conflicts, and the same number of resolved conflicts. */
const CONFLICTS_MAX = 5_000;

/** The token of the login. Null without a login: the node then allows everything, or asks for a token. */
export const token = signal(null);
export const mayWrite = computed(() => token.value?.role !== 'read');
/** Only admins can read the documents of system collections. */
export const isAdmin = computed(() => !token.value || token.value.role === 'admin');
/** What a limited token may use, such as `apps`, `vms/eu-*` or `flags/beta`. Null if there is no such limit. */
export const scopes = computed(() => token.value?.collections ?? null);
export const hasCollection = (name) => scopes.value?.includes(name) ?? true;
export const hasPartOf = (name) => scopes.value?.some((scope) => scope.split('/')[0] === name) ?? true;
export const editing = signal(false);
export const nodeName = signal('');
/** `{ data, error }` of `/v1/lag`. */
export const lag = signal({});
/** `{ data: { waiting, settled, hasMore }, error }`. `hasMore` says which lists are incomplete. */
export const conflicts = signal({});
/** `{ data, error }`. */
export const alerts = signal({});
/** Null while the node answers. After a silence or a lost connection, the time of the node's last frame. */
export const silentSince = signal(null);

const names = computed(() => new Map(lag.value.data?.members.map((member) => [member.node, member.name])));

/** The name of a node or of its replica. An unknown node shows the end of its id. */
export function nameOf(id) {
  const node = id.split('/')[0];
  return names.value.get(node) ?? (node.length > 40 ? `…${node.slice(-8)}` : id);
}

/** The name of a document for people. The document of a member shows the member's name instead of its id. */
export const titleOf = (document) => document.replace(/^members\/(.+)/, (_, id) => `members/${nameOf(id)}`);

/** Call this once the token is known. A limited token may see neither the members nor the alerts. */
export function start() {
  if (!scopes.value) followLag();
  connect();
  setInterval(checkSilence, 1_000);
}

function followLag() {
  const everyMs = () => Math.max(LAG_EVERY_MS, (lag.value.data?.members.length ?? 0) * LAG_MS_PER_MEMBER);
  follow(`v1/lag?writers=${AXIS_MAX}`, { everyMs }, ({ data, error }) => {
    lag.value = { data: data ?? lag.value.data, error };
  });
}

/** The firing alerts of these kinds. */
export const firing = (...kinds) => alerts.value.data?.filter(({ kind }) => kinds.includes(kind)) ?? [];

let socket;
let heardAt = Date.now();
let unanswered = 0;

/** Counts pings instead of time, because a browser slows the timers of a hidden tab. */
function checkSilence() {
  if (++unanswered * 1_000 > SILENCE_MS) silentSince.value = heardAt;
  if (socket.readyState !== WebSocket.OPEN) return;
  if (unanswered * 1_000 > 2 * SILENCE_MS) socket.close();
  else socket.send('{"type":"ping"}');
}

/** Each connection subscribes from the start, because the node behind a proxy can be another one. */
function connect() {
  const own = (socket = new WebSocket(new URL('v1/ws', document.baseURI).href.replace(/^http/, 'ws')));
  const send = (frame) => own.readyState === WebSocket.OPEN && own.send(JSON.stringify(frame));
  const subscribe = (kind) => send({ type: 'subscribe', sub: kind, kind });
  const newConflictFeed = () => conflictFeed(() => send({ type: 'unsubscribe', sub: 'conflicts' }));
  const feeds = { conflicts: [conflicts, newConflictFeed()] };
  if (!scopes.value) feeds.alerts = [alerts, alertFeed];
  own.onclose = () => {
    silentSince.value = heardAt;
    setSender(null);
    if (!needsLogin.value) setTimeout(connect, RECONNECT_MS * (1 + Math.random()));
  };
  own.onmessage = ({ data }) => {
    const frame = JSON.parse(data, keepLargeIntegers);
    [heardAt, unanswered, silentSince.value] = [Date.now(), 0, null];
    const [state, feed] = feeds[frame.sub] ?? [];
    handleFrame(frame);
    if (frame.type === 'hello') {
      nodeName.value = frame.node;
      Object.keys(feeds).forEach(subscribe);
      setSender(send);
    } else if (frame.type === 'event') {
      feed?.(frame);
      send({ type: 'ack', seq: frame.seq });
    } else if (frame.type === 'unsubscribed' && frame.sub === 'conflicts') {
      feeds.conflicts = [conflicts, newConflictFeed()];
      subscribe('conflicts');
    } else if (frame.type === 'error' && state) {
      state.value = { error: new Error(frame.problem.detail) };
      if (frame.problem.status >= 429) setTimeout(() => own.close(), RECONNECT_MS);
    }
  };
}

function alertFeed(event) {
  if (event.event === 'alerts') alerts.value = { data: event.alerts };
}

/** The node sends each conflict once. If one did not fit, the feed calls `restart` when there is room again. */
function conflictFeed(restart) {
  const groups = { waiting: new Map(), settled: new Map() };
  let [hasMore, synced, isOver, timer] = [{}, false, false, null];
  function publish() {
    timer = null;
    if (!synced || isOver) return;
    const [waiting, settled] = [[...groups.waiting.values()], [...groups.settled.values()]];
    conflicts.value = { data: { waiting, settled, hasMore: { ...hasMore } } };
    isOver = Object.keys(hasMore).some((name) => groups[name].size <= CONFLICTS_MAX / 2);
    if (isOver) restart();
  }
  return (event) => {
    if (event.event === 'gap') [groups.waiting, groups.settled, hasMore] = [new Map(), new Map(), {}];
    if (event.event === 'gap' || event.event === 'synced') synced = event.event === 'synced';
    Object.values(groups).forEach((group) => group.delete(event.id));
    const name = event.status === 'settled' ? 'settled' : 'waiting';
    if (event.event === 'conflict' && groups[name].size < CONFLICTS_MAX) groups[name].set(event.id, event);
    else if (event.event === 'conflict') hasMore[name] = true;
    timer ??= setTimeout(publish, PUBLISH_MS);
  };
}
