// Shows values with their differences marked. It shortens what they share, and a button shows each value whole.

import { useMemo, useState } from '../vendor/hooks.js';
import { piecesOf, smallestChanges, textPieces } from './difference.js';
import { letterAt, many, number } from './text.js';
import { html } from './view.js';

/**
 * How much of a value is shown at first, in characters. `context` is kept around each difference, and `plain` of a
 * value without differences. `marked` limits each difference, and `total` all of them. A list or an
 * object also keeps this many `neighbours` on each side of a member that differs.
 */
const BLOCK = { context: 160, neighbours: 2, plain: 4_000, marked: Infinity, total: Infinity };
const LINE = { context: 20, neighbours: 0, plain: 64, marked: 120, total: 320 };
/** Before a write, nobody should have to click to see a difference. */
const PREVIEW = { ...LINE, plain: 4_000, marked: Infinity, total: Infinity };
const WHOLE = { ...BLOCK, context: Infinity, plain: Infinity };
const PREVIEWED_CHANGES_MAX = 500;

/** Shows a value on several lines, and marks where it differs from any of the `rivals`. */
export function marked(value, rivals = []) {
  if (value === undefined) return html`<span class="muted">no value</span>`;
  return html`<pre><${Value} ...${{ value, rivals }} limits=${BLOCK} indent="" /></pre>`;
}

/** Like `marked`, within a sentence. */
export const excerpt = (value, rivals = []) => html`<code><${Value} ...${{ value, rivals }} limits=${LINE} /></code>`;

/** Like `excerpt`, for a text that people have written. */
export const quotation = (value, rivals) => html`“<${Value} ...${{ value, rivals }} limits=${LINE} isText />”`;

/** Shows the first `max` changes in a list of `{ field, before, after }`, one on each line. */
export const fieldChanges = (fields, max) => html`<${Changes} ...${{ fields, max }} limits=${LINE} />`;

/** Like `fieldChanges`, for changes that the user is about to confirm. */
export const previewOf = (fields) =>
  html`<${Changes} fields=${fields} max=${PREVIEWED_CHANGES_MAX} limits=${PREVIEW} />`;

function Changes({ fields, max, limits }) {
  const [showsAll, setShowsAll] = useState(false);
  const changes = useMemo(
    () => fields.flatMap(({ field, before, after }) => smallestChanges(field, before, after)), [fields]);
  const shown = (value, ...rivals) => html`<${Value} ...${{ value, rivals, limits }} />`;
  function describe({ path, before, after, from }) {
    if (from !== undefined) return html`${shown(after)} moved from [${from}]`;
    if (after === undefined) return html`<del>${shown(before)}</del> → removed`;
    if (before === undefined) return html`${path.endsWith(']') && 'added '}<ins>${shown(after)}</ins>`;
    return html`<del>${shown(before, after)}</del> → <ins>${shown(after, before)}</ins>`;
  }
  return html`<ul class="changes">
    ${changes.slice(0, showsAll ? Infinity : max).map((change) => html`<li>${change.path} ${describe(change)}</li>`)}
    ${!showsAll && changes.length > max && html`<li>
      <button class="more" onClick=${() => setShowsAll(true)}>and ${number(changes.length - max)} more</button>
    </li>`}
  </ul>`;
}

function Value({ value, rivals, limits, indent, isText }) {
  const [isWhole, setWhole] = useState(false);
  const pieces = useMemo(
    () => (isText ? textPieces(value, rivals) : piecesOf(value, rivals, isWhole ? WHOLE : limits, indent)),
    [isWhole, value, ...rivals]);
  const show = ({ text, differs, label }) => {
    if (!label) return differs ? html`<mark>${text}</mark>` : text;
    return html`<button class="more" title="Show the whole value" onClick=${() => setWhole(true)}>${label}</button>`;
  };
  if (!isWhole) return shortened(pieces, limits).map(show);
  return [pieces.map(show), ' ', html`<button class="more" onClick=${() => setWhole(false)}>Shorten</button>`];
}

/** Replaces parts of the pieces by `{ label }`. It never leaves out a difference without saying so. */
function shortened(pieces, limits) {
  const { context, plain, marked, total } = limits;
  const shared = pieces.some(({ differs }) => differs) ? 2 * context : plain;
  const startsDifference = pieces.map(({ differs }, index) => differs && !pieces[index - 1]?.differs);
  const shown = [];
  let length = 0;
  for (const [index, piece] of pieces.entries()) {
    if (startsDifference[index] && length > total) {
      const count = startsDifference.slice(index).filter(Boolean).length;
      return [...shown, { label: `… ${many(count, 'more difference')}` }];
    }
    let parts = [piece];
    if (piece.omitted) parts = [{ label: limits === BLOCK ? invitation(piece.omitted) : `…${piece.omitted}…` }];
    else if (piece.isText) parts = ends(piece, piece.differs ? marked : shared, limits);
    length += parts.reduce((sum, { text = '' }) => sum + text.length, 0);
    shown.push(...parts);
  }
  return shown;
}

const invitation = (omitted) => `… ${omitted}: show the whole value …`;

/** Keeps about `length` characters of a piece of text, half of them at each end. */
function ends({ text, differs }, length, limits) {
  // A few characters are not worth a click.
  if (text.length <= 1.5 * length) return [{ text, differs }];
  const [from, to] = [length / 2, text.length - length / 2].map((index) => letterAt(text, index).start);
  const label = limits === BLOCK ? invitation(many(to - from, 'more character')) : '…';
  return [{ text: text.slice(0, from), differs }, { label }, { text: text.slice(to), differs }];
}
