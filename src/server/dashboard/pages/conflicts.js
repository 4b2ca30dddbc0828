// The conflicts that wait for a person, and those that a rule has resolved.

import { useComputed } from '../vendor/signals.js';
import { conflicts, lag } from '../live.js';
import { link } from '../route.js';
import { isAway } from '../parts/fleet.js';
import { PagedTable } from '../parts/listing.js';
import { number, words } from '../parts/text.js';
import { badge, Card, html, shown } from '../parts/view.js';

export function conflictLink({ id, document, field, rule }) {
  return html`<a href=${link('conflict', { id })}>${document} · ${field ?? rule ?? 'deletion'}</a>`;
}

const COLUMNS = {
  Conflict: conflictLink,
  Status: (conflict) => badge(conflict.status),
  Class: (conflict) => words(conflict.class),
  Severity: (conflict) => badge(conflict.severity),
};

export function Conflicts() {
  // The lag changes several times per second. The tables render again only if this answer changes.
  const isSplit = useComputed(() => lag.value.data?.members.some(isAway)).value;
  return shown(conflicts.value, ({ waiting, settled, hasMore }) => [
    isSplit && html`<p class="note">
      Some members are unreachable. Conflicts with their writes appear when they connect again.
    </p>`,
    group('Waiting for a decision', waiting, hasMore.waiting, 'No conflict waits for a decision.'),
    group('Resolved by a rule', settled, hasMore.settled, 'No conflict is resolved by a rule.'),
  ]);
}

function group(title, rows, hasMore, none) {
  return html`<${Card} title="${title} · ${hasMore ? 'over ' : ''}${number(rows.length)}">
    <${PagedTable} label=${title} columns=${COLUMNS} rows=${rows} none=${none} />
  <//>`;
}
