// Reads the data of the run, and finds its messages and faults.

import { signal } from 'signals.js';

const data = document.getElementById('data').textContent;
export const run = JSON.parse(data);
/** The seed as text. JavaScript would round a seed above 2^53, and the reader could not repeat the run. */
export const seed = /"seed":(\d+)/.exec(data)[1];
/** Present in a run of real processes. Such a run records the answers to clients, but no messages between nodes. */
export const { lab } = run;
export const nameOf = (node) => `node-${node + 1}`;
export const indexOf = (name) => (name ? Number(name.slice('node-'.length)) - 1 : null);
export const entries = run.entries.map((it) => ({ ...it, node: indexOf(it.node), peer: indexOf(it.peer) }));
/** Why the run failed. Its `node` is null if the failure is about the whole cluster. */
export const story = run.story && { ...run.story, node: indexOf(run.story.node) };
/** The writes of the story, as steps. */
export const storyWrites = (story?.writes ?? [])
  .map((it) => ({ ...it, node: indexOf(it.node), what: it.document, text: it.change }));
export const endUs = Math.max(run.took_us, entries.at(-1)?.at_us ?? 0, story?.at_us ?? 0, 1);
export const nodes = entries.reduce((count, { node, peer }) => Math.max(count, node + 1, (peer ?? 0) + 1), run.nodes);
/** `{ from, to, at_us, until_us, kind, isLost }`. A message that never arrived has no `until_us`. */
export const messages = findMessages();
/** The entries of the faults. A fault that has ended has `until_us`. */
export const faults = findFaults();
/** What the nodes do among themselves would bury the steps of the user's program. So it appears only on request. */
export const showsProtocol = signal(false);
export const PROTOCOL = new Set(['send', 'arrive', 'lost', 'link', 'disk']);
const allSteps = entries.filter(({ text }) => !/^(heartbeat|report)/.test(text));
const ownSteps = allSteps.filter(({ what }) => !PROTOCOL.has(what));
/** The entries that the lists show. They never have the periodic messages. */
export const steps = () => (showsProtocol.value ? allSteps : ownSteps);

export const ms = (us) => `${(us / 1e3).toFixed(us < 1e4 ? 2 : 0)} ms`;

/** The index of the first item at or after a time. */
export function firstAt(items, us) {
  let [low, high] = [0, items.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (items[middle].at_us < us) low = middle + 1;
    else high = middle;
  }
  return low;
}

function kindOf(text) {
  return text.startsWith('sync') ? 'catch-up' : (/^(batch|heartbeat|report)/.exec(text)?.[0] ?? 'other');
}

/**
 * Matches each sent message with the next arrival of the same kind between the same two nodes. The trace does not name
 * the messages, so two messages that overtook each other swap their arrivals.
 */
function findMessages() {
  const [all, links] = [[], new Map()];
  for (const { what, node, peer, text, at_us } of entries) {
    const pair = node < peer ? `${node} ${peer}` : `${peer} ${node}`;
    // A message on an old link never arrives. It must not take the arrival of a later message.
    if (what === 'link' && text.endsWith('opened')) links.set(pair, {});
    const waiting = links.get(pair) ?? {};
    if (what === 'send' || what === 'lost') {
      all.push({ from: node, to: peer, at_us, kind: kindOf(text), isLost: what === 'lost' });
    }
    if (what === 'send') (waiting[`${node} ${text.replace(/ \d+ B.*/, '')}`] ??= []).push(all.at(-1));
    const arrived = what === 'arrive' && waiting[`${peer} ${text}`]?.shift();
    if (arrived) arrived.until_us = at_us;
  }
  return all;
}

function findFaults() {
  const all = [];
  for (const entry of entries) {
    if (entry.what === 'fault') all.push({ ...entry });
    const ended = entry.what === 'healed' && all.find((fault) => !fault.until_us && fault.text === entry.text);
    if (ended) ended.until_us = entry.at_us;
  }
  return all;
}
