// Small components that all pages use. Preact writes data as text, never as HTML.

import htm from '../vendor/htm.js';
import { h } from '../vendor/preact.js';
import { link } from '../route.js';
import { words } from './text.js';

export const html = htm.bind(h);

const TONES = {
  good: 'alive active running healthy done held closed created complete',
  warn: 'suspect behind silent draining paused open half_open unconfirmed blocked no_quorum unresolved warning ' +
    'incomplete',
  bad: 'down unreachable dead lost failed failing expired split critical deleted unreadable',
};

/** A state as a coloured word. */
export function badge(state, tone = Object.keys(TONES).find((key) => TONES[key].split(' ').includes(state))) {
  return state && html`<span class="badge ${tone}">${words(state)}</span>`;
}

export function documentLink(name, text = name) {
  return html`<a class="name" href=${link('document', { name })} title=${name}>${text}</a>`;
}

export const code = (text) => html`<code>${text}</code>`;
export const empty = (text) => html`<p class="empty">${text}</p>`;

/** A backtick between the quotes of a command belongs to a name, and does not end the command. */
const COMMAND = /`(folkmoot (?:'[^']*'|"(?:\\.|[^"\\])*"|[^`'"])*)`/;
/** Only backticks around whole words mark a name. Any other backtick is a part of a name or a value. */
const NAME = /(?<=^|[\s(])`(.+?)`(?=$|[\s.,:;)])/s;
const withCode = (text) => text.split(NAME).map((part, index) => (index % 2 ? code(part) : part));

/** Shows a text of the node. The parts between backticks are commands or names. */
export const prose = (text) => text.split(COMMAND).flatMap((part, index) => (index % 2 ? code(part) : withCode(part)));
export const failure = (error) => error && html`<p class="note bad" role="alert">${prose(error.message)}</p>`;

/** Shows the error of an answer, and its data if there is any. */
export function shown({ data, error }, show) {
  return [failure(error), data ? show(data) : !error && html`<p class="empty" aria-busy="true">Loading…</p>`];
}

export function Card({ title, more, children }) {
  return html`<section class="card">
    <div class="card-head"><h2>${title}</h2>${more && html`<a href=${more[0]}>${more[1]}</a>`}</div>
    ${children}
  </section>`;
}

/** `columns` maps each heading to a function that shows the cell of a row. `toneOf` can colour a whole row. */
export function Table({ label, columns, rows, none, toneOf, keyOf }) {
  if (!rows.length) return empty(prose(none));
  // On a phone, each cell shows its own heading.
  const cells = (row) => Object.entries(columns).map(([name, cell]) => html`<td data-name=${name}>${cell(row)}</td>`);
  return html`<div class="scroll" tabindex="0" role="group" aria-label=${label}>
    <table class="rows">
      <thead><tr>${Object.keys(columns).map((heading) => html`<th scope="col">${heading}</th>`)}</tr></thead>
      <tbody>${rows.map((row) => html`<tr key=${keyOf?.(row)} class=${toneOf?.(row)}>${cells(row)}</tr>`)}</tbody>
    </table>
  </div>`;
}

/** Warns if an answer about the past may be wrong. */
export function coverageNote({ complete, missing_members: missing, clock_behind: isUndated }) {
  if (isUndated) return html`<p class="note">A clock was behind, so this view may contain later writes.</p>`;
  if (complete && !missing.length) return null;
  const cause = complete ? 'Some members have not confirmed their writes' : 'The history lacks some writes';
  return html`<p class="note">${cause}, so this view may be incomplete.</p>`;
}
