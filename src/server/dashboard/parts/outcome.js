// The columns that tell the story of a conflict: who wrote what, what won, and why.

import { nameOf } from '../live.js';
import { excerpt, fieldChanges, quotation } from './diff.js';
import { isEqual, memberOf } from './difference.js';
import { isKnowledgeConflict } from './statements.js';
import { time } from './text.js';
import { code, html, prose } from './view.js';

const EDITS_MAX = 3;
const WAITING = ['open', 'no_quorum', 'unresolved'];

/**
 * The columns for rows that have `document`, `status`, `value`, `why`, `deleted_by`, and `writes` of `{ node, at_ms,
 * value }`. A partition's report has an `excerpt` in place of a long `value`.
 */
export const OUTCOME = {
  Written: ({ writes, deleted_by: deletions = [], ...conflict }) => writes.length > 0 && html`<ul class="writes">
    ${deletions.map(({ node, at_ms: at }) => html`<li title=${time(at)}>${nameOf(node)} deleted the document</li>`)}
    ${writes.map((write) => html`<li title=${time(write.at_ms)}>${written(write, writes, conflict)}</li>`)}
  </ul>`,
  Result: (conflict) => html`<span class="sentence">${result(conflict)}</span>`,
  Why: ({ why }) => html`<span class="sentence">${prose(why)}</span>`,
};

/** Gives a conflict of the API the `writes` that a partition's report has. */
export function withWrites(conflict) {
  const write = ({ replica, at, value, written }) => ({ node: replica, at_ms: at, value: written ?? value });
  return { ...conflict, writes: (conflict.siblings ?? []).map(write) };
}

const valuesOf = (writes) => writes.map(({ value }) => value).filter((value) => value !== undefined);
const contentOf = (value) => `${value?.content ?? value}`;
const statement = (value, writes) => quotation(contentOf(value), valuesOf(writes).map(contentOf));

function written({ node, value, excerpt: shortened }, writes, { document, field }) {
  const isStatement = isKnowledgeConflict(document);
  const writer = isStatement ? value?.sources?.join(' and ') || 'somebody' : nameOf(node);
  if (value === undefined) return [`${writer} wrote `, code(shortened)];
  if (isStatement) return [`${writer} wrote `, statement(value, writes)];
  if (field) return [`${writer} wrote `, excerpt(value, valuesOf(writes))];
  // An edit that lost against a deletion is an object with the fields that it changed.
  const edits = Object.entries(value ?? {});
  const rivals = (name) => valuesOf(writes).map((edit) => memberOf(edit, name)).filter((own) => own !== undefined);
  const edit = ([name, own], index) => [index > 0 && ', ', excerpt(own, rivals(name)), ` to ${name}`];
  const more = edits.slice(EDITS_MAX).map(([field, after]) => ({ field, after }));
  return [`${writer} wrote `, edits.slice(0, EDITS_MAX).map(edit), more.length > 0 && fieldChanges(more, 0)];
}

function result({ document, field, status, value, excerpt: shortened, writes, siblings = writes }) {
  const waits = WAITING.includes(status);
  if (!field && writes.length > 0) return status === 'settled' ? 'The deletion won' : 'The document is back';
  if (value === undefined && !shortened) return waits && 'Not decided';
  const until = waits && html`<span class="muted"> until it is decided</span>`;
  if (shortened) return code(shortened);
  if (isKnowledgeConflict(document)) {
    return [Array.isArray(value) ? 'Both statements' : statement(value, writes), until];
  }
  const winner = !waits && writes.find((write) => isEqual(write.value, value));
  return [excerpt(value, valuesOf(siblings)), winner && ` from ${nameOf(winner.node)}`, until];
}
