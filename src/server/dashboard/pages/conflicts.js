// The conflicts that wait for a decision, those that a rule has resolved, and those that somebody has decided.

import { useComputed } from '../vendor/signals.js';
import { conflicts, isAdmin, lag } from '../live.js';
import { link } from '../route.js';
import { isAway } from '../parts/fleet.js';
import { Listing } from '../parts/listing.js';
import { OUTCOME, withWrites } from '../parts/outcome.js';
import { isKnowledgeConflict } from '../parts/statements.js';
import { number } from '../parts/text.js';
import { badge, html, shown } from '../parts/view.js';

/** A conflict with one of these statuses has ended, so it has no page of its own. */
const ENDED = ['resolved', 'undone', 'reopened', 'escalated', 'written_since'];

export function conflictLink({ id, document, field, rule }) {
  return html`<a href=${link('conflict', { id })}>${document} · ${field ?? rule ?? 'deletion'}</a>`;
}

/** The document and the field of a conflict, as a link to the conflict or, if that has ended, to the document. */
export function placeColumn({ id, document, field, rule, status, severity }) {
  const isStatement = isKnowledgeConflict(document);
  const place = [isStatement ? 'two statements' : document, field ?? rule].filter(Boolean).join(' · ');
  const hasEnded = ENDED.includes(status);
  const address = hasEnded ? link('document', { name: document }) : link('conflict', { id });
  return html`<span class="sentence">
    ${hasEnded && isStatement ? place : html`<a href=${address}>${place}</a>`}${' '}
    ${!['settled', 'resolved'].includes(status) && badge(status)}${severity === 'critical' && badge(severity)}
  </span>`;
}

const COLUMNS = { Conflict: placeColumn, ...OUTCOME };

export function Conflicts() {
  // The lag changes several times per second. The tables render again only if this answer changes.
  const isSplit = useComputed(() => lag.value.data?.members.some(isAway)).value;
  return shown(conflicts.value, (lists) => {
    const count = (list) => `${lists.hasMore[list] ? 'over ' : ''}${number(lists[list].length)}`;
    return [
      isSplit && html`<p class="note">
        Some members are unreachable. Conflicts with their writes appear when they connect again.
      </p>`,
      group('waiting', `Waiting for a decision · ${count('waiting')}`, 'No conflict waits for a decision.'),
      group('settled', `Resolved by a rule · ${count('settled')}`, 'No conflict is resolved by a rule.'),
      isAdmin.value && group('resolved', 'Decided by a person or the voters', 'Nobody has decided a conflict yet.'),
      html`<p>To see what one partition caused, open <a href=${link('partition')}>its report</a>.</p>`,
    ];
  });
}

function group(status, title, none) {
  return html`<h2>${title}</h2>
    <div class="outcomes">
      <${Listing} label=${title} path="v1/conflicts" query=${{ status }} columns=${COLUMNS} none=${none}
        rowsOf=${({ items }) => items.map(withWrites)} />
    </div>`;
}
