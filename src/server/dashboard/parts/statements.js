// A conflict between two statements of knowledge, and the ways to resolve it.

import { useState } from '../vendor/hooks.js';
import { request } from '../api.js';
import { Action, editHint } from './action.js';
import { editing } from '../live.js';
import { exactTime } from './text.js';
import { badge, documentLink, html, prose } from './view.js';

const TITLES = {
  contradiction: 'Two statements contradict each other',
  duplicate: 'Two statements say the same',
  overlap: 'One statement repeats a part of the other',
};

export const isKnowledgeConflict = (document) => document.startsWith('disputes/');

/** Says what readers see if the conflict has this value. */
export function readers(value) {
  if (typeof value === 'string') return `one new statement: ${value}`;
  return Array.isArray(value) ? 'both statements.' : `only this statement: ${value.content}`;
}

export function KnowledgeConflict({ conflict, path, onDone }) {
  const [text, setText] = useState('');
  function action(label, how) {
    const body = { ...how, by: 'dashboard' };
    const send = (isPreview) => request('POST', `${path}/resolve?dry_run=${isPreview}`, { body });
    const show = ({ value }) => html`<p>Readers will see ${readers(value)}</p>`;
    return html`<${Action} confirm="Resolve" effect=${({ value }) => value} ...${{ label, send, show, onDone }} />`;
  }
  return html`
    <div class="card">
      <h2>${TITLES[conflict.class]} ${badge(conflict.status)}</h2>
      <p>${prose(conflict.why)}</p>
      <p>Readers see ${readers(conflict.value)}</p>
      ${editHint('resolve it')}
    </div>
    <div class="siblings">${conflict.siblings.map(({ dot, at, value }, index) => html`
      <div class="card" key=${dot}>
        <div class="card-head"><h3>${documentLink(value.document)}</h3><span class="muted">${exactTime(at)}</span></div>
        <p>${value.content}</p>
        <p class="muted">
          Source: ${value.sources.join(', ') || 'none'} · confidence ${value.confidence} · urgency ${value.urgency}
        </p>
        ${action(`Keep only the ${index ? 'older' : 'newer'} statement`, { choose: dot })}
      </div>`)}
    </div>
    ${editing.value && html`<div class="card">
      ${action('Keep both', { resolver: 'keep_all' })}
      ${action('Merge them', { resolver: 'merge' })}
      <p><label>Your own text <input value=${text} onInput=${(event) => setText(event.target.value)} /></label></p>
      ${action('Replace both with this text', { value: text })}
    </div>`}`;
}
