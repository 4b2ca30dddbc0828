// One conflict: its values side by side, and a way to keep one of them.

import { useState } from '../vendor/hooks.js';
import { request, useAnswer } from '../api.js';
import { conflicts, nameOf } from '../live.js';
import { link } from '../route.js';
import { Action, editHint } from '../parts/action.js';
import { marked } from '../parts/diff.js';
import { KnowledgeConflict, isKnowledgeConflict, readers } from '../parts/statements.js';
import { exactTime, json, operand } from '../parts/text.js';
import { badge, code, documentLink, html, prose, shown } from '../parts/view.js';

export function Conflict({ id = '' }) {
  const path = `v1/conflicts/${encodeURIComponent(id)}`;
  const { waiting = [], settled = [] } = conflicts.value.data ?? {};
  const note = [...waiting, ...settled].find((note) => note.id === id);
  const answer = useAnswer(path, { watch: note?.document, version: note?.position });
  const [resolved, setResolved] = useState();
  if (resolved) {
    const { conflict: { document, field }, value } = resolved;
    return html`<p class="note good" role="status">
      Resolved. ${isKnowledgeConflict(document)
        ? `Readers see ${readers(value)}`
        : html`The field ${code(field)} of ${documentLink(document)} is now ${code(json(value))}.`}
      ${' '}<a href=${link('conflicts')}>Show the other conflicts</a>
    </p>`;
  }
  return shown(answer, (conflict) => conflict.class === 'deletion' ? deletion(conflict)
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
      ${conflict.value !== undefined && html`<p>Readers see ${code(json(conflict.value))}.</p>`}
      ${conflict.siblings?.length > 0 ? editHint('keep a value') : html`<p>To resolve it, correct the document.</p>`}
    </div>
    <div class="siblings">${conflict.siblings?.map((sibling) => html`
      <${Sibling} key=${sibling.dot} ...${{ conflict, sibling, path }} onDone=${setResolved} />`)}
    </div>`);
}

/** The edits that lost against the deletion of their document. */
function deletion({ id, document, status, why, siblings }) {
  return html`<div class="card">
      <h2>${document} ${badge(status)}</h2>
      <p>${prose(why)}</p>
      <p>
        If its name is free, ${code(`folkmoot conflicts undo ${operand(id)}`)} brings the document back with the edit.
      </p>
    </div>
    <div class="siblings">${siblings.map(({ dot, replica, at, value }) => html`<div class="card" key=${dot}>
      <div class="card-head"><h3>${nameOf(replica)} wrote</h3><span class="muted">${exactTime(at)}</span></div>
      ${marked(value, value)}
    </div>`)}</div>`;
}

function Sibling({ conflict, sibling, path, onDone }) {
  const other = conflict.siblings.find(({ dot }) => dot !== sibling.dot) ?? sibling;
  const body = { choose: sibling.dot, by: 'dashboard' };
  const send = (isPreview) => request('POST', `${path}/resolve?dry_run=${isPreview}`, { body });
  const show = ({ value }) => html`<div class="siblings">
    <div><h3>Readers see now</h3>${marked(conflict.value, value)}</div>
    <div><h3>Readers will see</h3>${marked(value, conflict.value)}</div>
  </div>`;
  const effect = (preview) => [preview.conflict.value, preview.value];
  const writer = nameOf(sibling.replica);
  return html`<div class="card">
    <div class="card-head"><h3>${writer} wrote</h3>
      <span class="muted">${sibling.author && `${sibling.author} · `}${exactTime(sibling.at)}</span></div>
    ${marked(sibling.value, other.value)}
    <${Action} label="Keep the value of ${writer}" confirm="Resolve" ...${{ send, show, effect, onDone }} />
  </div>`;
}
