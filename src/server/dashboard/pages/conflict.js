// One conflict: its values side by side, and a way to keep one of them.

import { useState } from '../vendor/hooks.js';
import { pathOf, request, TIMED_REFRESH_MS, useAnswer } from '../api.js';
import { conflicts, nameOf } from '../live.js';
import { link, withQuery } from '../route.js';
import { Action, editHint } from '../parts/action.js';
import { excerpt, marked } from '../parts/diff.js';
import { isObject } from '../parts/difference.js';
import { KnowledgeConflict, isKnowledgeConflict, readers } from '../parts/statements.js';
import { exactTime, operand } from '../parts/text.js';
import { badge, code, documentLink, html, prose, shown } from '../parts/view.js';

/** How many versions are searched for the one before a deletion and its concurrent edits. */
const EARLIER_VERSIONS_MAX = 20;

const valuesOf = (siblings) => siblings.map(({ value }) => value);

export function Conflict({ id = '' }) {
  const path = `v1/conflicts/${encodeURIComponent(id)}`;
  const { waiting = [], settled = [] } = conflicts.value.data ?? {};
  const note = [...waiting, ...settled].find((note) => note.id === id);
  // The authors come from the history, which arrives a moment after the documents.
  const everyMs = TIMED_REFRESH_MS;
  const answer = useAnswer(path, { watch: note?.document, version: note?.position, everyMs });
  const [resolved, setResolved] = useState();
  if (resolved) {
    const { conflict: { document, field, siblings = [] }, value } = resolved;
    return html`<p class="note good" role="status">
      Resolved. ${isKnowledgeConflict(document)
        ? `Readers see ${readers(value)}`
        : html`The field ${code(field)} of ${documentLink(document)} is now ${excerpt(value, valuesOf(siblings))}.`}
      ${' '}<a href=${link('conflicts')}>Show the other conflicts</a>
    </p>`;
  }
  return shown(answer, (conflict) => conflict.class === 'deletion' ? html`<${Deletion} ...${conflict} />`
    : isKnowledgeConflict(conflict.document) ? html`
    <${KnowledgeConflict} ...${{ conflict, path }} onDone=${setResolved} />` : html`
    <div class="card">
      <h2>${documentLink(conflict.document)} · ${conflict.field ?? conflict.rule} ${badge(conflict.status)}</h2>
      <p>
        ${conflict.siblings?.length > 1 && 'These nodes changed the field before they saw each other’s writes. '}
        ${prose(conflict.why)}${conflict.status === 'settled' && ' You can still choose another value.'}
      </p>
      ${conflict.others?.length > 0 && html`<p>
        It also involves ${conflict.others.slice(0, 20).map((name) => html`${documentLink(name)} `)}
      </p>`}
      ${conflict.value !== undefined && html`<p>
        Readers see ${excerpt(conflict.value, valuesOf(conflict.siblings ?? []))}.
      </p>`}
      ${conflict.siblings?.length > 0 ? editHint('keep a value') : html`<p>To resolve it, correct the document.</p>`}
    </div>
    <div class="siblings">${conflict.siblings?.map((sibling) => html`
      <${Sibling} key=${sibling.dot} ...${{ conflict, sibling, path }} onDone=${setResolved} />`)}
    </div>`);
}

/** The edits that lost against the deletion of their document. */
function Deletion({ id, document, status, why, siblings, deleted_by: deletions = [] }) {
  const earlier = useVersionBefore(document, deletions[0], siblings);
  const rivalsOf = (value) => (earlier?.fields ? [editedPart(earlier.fields, value)] : valuesOf(siblings));
  return html`<div class="card">
      <h2>${documentLink(document)} ${badge(status)}</h2>
      <p>${prose(why)}</p>
      <p>
        If its name is free, ${code(`folkmoot conflicts undo ${operand(id)}`)} brings the document back with the edit.
      </p>
    </div>
    <div class="siblings">
      ${deletions.map(({ node, author, at_ms: at }) => html`<div class="card">
        ${head(`${nameOf(node)} deleted the document`, author, at)}
      </div>`)}
      ${deletions.length === 0 && html`<div class="card">
        <p class="muted">The history of this node does not say who deleted the document.</p>
      </div>`}
      ${siblings.map(({ dot, replica, author, at, value }) => html`<div class="card" key=${dot}>
        ${head(`${nameOf(replica)} wrote`, author, at)}
        ${earlier?.fields && html`<p class="muted">The marks show what differs from version ${code(earlier.name)}.</p>`}
        ${marked(value, rivalsOf(value))}
      </div>`)}
    </div>`;
}

/** The version from which both a deletion and its lost edits started, if the history has it. */
function useVersionBefore(document, deletion, edits) {
  const before = deletion && new Date(Math.min(deletion.at_ms, ...edits.map(({ at }) => at)) - 1).toISOString();
  const path = withQuery(`v1/history/${pathOf(document)}`, { before, limit: EARLIER_VERSIONS_MAX });
  const { data } = useAnswer(deletion && path);
  return data?.items.find(({ concurrent_with: others = [] }) => !others.includes(nameOf(deletion.node)));
}

/** An edit has only the keys that it wrote, so the other keys of the old value are no difference. */
function editedPart(old, edit) {
  if (!isObject(old) || !isObject(edit)) return old;
  const keys = Object.keys(edit).filter((key) => Object.hasOwn(old, key));
  return Object.fromEntries(keys.map((key) => [key, editedPart(old[key], edit[key])]));
}

const head = (title, author, at) => html`<div class="card-head">
  <h3>${title}</h3><span class="muted">${author && `${author} · `}${exactTime(at)}</span>
</div>`;

function Sibling({ conflict, sibling, path, onDone }) {
  const body = { choose: sibling.dot, by: 'dashboard' };
  const send = (isPreview) => request('POST', `${path}/resolve?dry_run=${isPreview}`, { body });
  const show = ({ conflict: { value: now }, value }) => html`<div class="siblings">
    <div><h3>Readers see now</h3>${marked(now, [value])}</div>
    <div><h3>Readers will see</h3>${marked(value, [now])}</div>
  </div>`;
  const effect = (preview) => [preview.conflict.value, preview.value];
  const writer = nameOf(sibling.replica);
  return html`<div class="card">
    ${head(`${writer} wrote`, sibling.author, sibling.at)}
    ${sibling.written && html`<div>${marked(sibling.written)}</div>
      <p class="muted">Together with the other edits, that gives</p>`}
    ${marked(sibling.value, valuesOf(conflict.siblings))}
    <${Action} label="Keep the value of ${writer}" confirm="Resolve" ...${{ send, show, effect, onDone }} />
  </div>`;
}
