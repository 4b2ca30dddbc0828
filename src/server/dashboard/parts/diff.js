// Shows how values differ.

import { cut, json } from './text.js';
import { html } from './view.js';

const CHARACTERS_MAX = 4_000;
/** Equal text before the first difference is shortened to this length, so that the difference is visible. */
const CONTEXT_MAX = 400;

const textOf = (value) => (value === undefined ? '' : JSON.stringify(value, null, 2));

/** Shows `value`, and marks the words from the first to the last difference from `other`. */
export function marked(value, other) {
  if (value === undefined) return html`<span class="muted">no value</span>`;
  const [own, theirs] = [value, other].map((each) => textOf(each).split(/(?<=\s)/));
  const shared = Math.min(own.length, theirs.length);
  let [start, end] = [0, 0];
  while (start < shared && own[start] === theirs[start]) start++;
  while (start + end < shared && own.at(-1 - end) === theirs.at(-1 - end)) end++;
  const part = (from, to) => cut(own.slice(from, to).join(''), CHARACTERS_MAX);
  if (start === own.length) return html`<pre>${part(0)}</pre>`;
  const lead = own.slice(0, start).join('');
  const context = lead.length > CONTEXT_MAX ? `…${lead.slice(-CONTEXT_MAX)}` : lead;
  return html`<pre>${context}<mark>${part(start, own.length - end)}</mark>${part(own.length - end)}</pre>`;
}

/** Shows the first `max` entries of `{ field, before, after }`, one on each line. */
export function fieldChanges(changes, max) {
  const fields = changes.flatMap(narrowed);
  return html`<ul class="changes">
    ${fields.slice(0, max).map(({ field, before, after }) => html`<li>
      ${field}${' '}
      ${before !== undefined && html`<del>${json(before, 60)}</del> → `}
      ${after === undefined ? 'removed' : html`<ins>${json(after, 60)}</ins>`}
    </li>`)}
    ${fields.length > max && html`<li class="muted">and ${fields.length - max} more</li>`}
  </ul>`;
}

/** Reduces the change of an object to the keys that differ. Cut off, the two whole objects could look the same. */
function narrowed({ field, before, after }) {
  const isObject = (value) => value && Object.getPrototypeOf(value) === Object.prototype;
  if (!isObject(before) || !isObject(after)) return [{ field, before, after }];
  const [old, now] = [before, after].map((object) => new Map(Object.entries(object)));
  return Object.keys({ ...before, ...after })
    .filter((key) => textOf(old.get(key)) !== textOf(now.get(key)))
    .flatMap((key) => narrowed({ field: `${field}.${key}`, before: old.get(key), after: now.get(key) }));
}
