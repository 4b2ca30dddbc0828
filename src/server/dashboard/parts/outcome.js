// The columns that tell the story of a conflict: who wrote what, what won, and why.

import { nameOf } from '../live.js';
import { isKnowledgeConflict } from './statements.js';
import { cut, json, time } from './text.js';
import { code, html, prose } from './view.js';

const VALUE_CHARACTERS_MAX = 80;
/** Equal text before the first difference of two long values is shortened to this length. */
const CONTEXT_MAX = 24;
const WAITING = ['open', 'no_quorum', 'unresolved'];

/** The columns for rows that have `document`, `status`, `value`, `why`, and `writes` of `{ node, at_ms, value }`. */
export const OUTCOME = {
  Written: ({ writes, ...conflict }) => writes.length > 0 && html`<ul class="writes">
    ${writes.map((write) => html`<li title=${time(write.at_ms)}>${written(write, writes, conflict)}</li>`)}
  </ul>`,
  Result: (conflict) => html`<span class="sentence">${result(conflict)}</span>`,
  Why: ({ why }) => html`<span class="sentence">${prose(why)}</span>`,
};

/** Gives a conflict of the API the `writes` that a partition's report has. */
export function withWrites(conflict) {
  const writes = (conflict.siblings ?? []).map(({ replica, at, value }) => ({ node: replica, at_ms: at, value }));
  return { ...conflict, writes };
}

function written({ node, value }, writes, { document, field }) {
  const isStatement = isKnowledgeConflict(document);
  const writer = isStatement ? value?.sources?.join(' and ') || 'somebody' : nameOf(node);
  if (value === undefined) return `${writer} wrote a long value`;
  if (isStatement) return `${writer} wrote ${statement(value)}`;
  // An edit that lost against a deletion is an object with the fields that it changed.
  if (field) return [`${writer} wrote `, code(distinct(value, writes))];
  const edits = Object.entries(value ?? {}).slice(0, 3);
  const more = Object.keys(value ?? {}).length > edits.length && ', …';
  const edit = ([name, own], index) => [index > 0 && ', ', code(json(own, VALUE_CHARACTERS_MAX)), ` to ${name}`];
  return [`${writer} wrote `, edits.map(edit), more];
}

function result({ document, field, status, value, writes }) {
  const waits = WAITING.includes(status);
  if (!field && writes.length > 0) return status === 'settled' ? 'The deletion won' : 'The document is back';
  if (value === undefined) return waits ? 'Not decided' : status === 'settled' && 'A long value';
  const until = waits && html`<span class="muted"> until it is decided</span>`;
  if (isKnowledgeConflict(document)) return [Array.isArray(value) ? 'Both statements' : statement(value), until];
  const winner = !waits && writes.find((write) => JSON.stringify(write.value) === JSON.stringify(value));
  return [code(distinct(value, writes)), winner && ` from ${nameOf(winner.node)}`, until];
}

const statement = (value) => `“${cut(`${value?.content ?? value}`, VALUE_CHARACTERS_MAX)}”`;

/** Shortens a value so that it shows where the writes differ. Cut at the end, they could all look the same. */
function distinct(value, writes) {
  const text = JSON.stringify(value);
  if (text.length <= VALUE_CHARACTERS_MAX) return text;
  const others = writes.map((write) => JSON.stringify(write.value) ?? text);
  let shared = 0;
  while (shared < text.length && others.every((other) => other[shared] === text[shared])) shared++;
  const start = shared < text.length ? Math.max(0, shared - CONTEXT_MAX) : 0;
  return `${start > 0 ? '…' : ''}${cut(text.slice(start), VALUE_CHARACTERS_MAX)}`;
}
