// The report of a partition that has ended: its sides, the work to check, its conflicts, and what else changed.

import { TIMED_REFRESH_MS, useAnswer } from '../api.js';
import { nameOf, titleOf } from '../live.js';
import { link } from '../route.js';
import { attemptList } from '../parts/attempts.js';
import { Listing, PagedTable } from '../parts/listing.js';
import { OUTCOME } from '../parts/outcome.js';
import { duration, many, names, number, operand, time } from '../parts/text.js';
import { badge, Card, code, documentLink, html, shown } from '../parts/view.js';
import { placeColumn } from './conflicts.js';

const SUMMARY = {
  Began: ({ id, from_ms: from }) => html`<a href=${link('partition', { id })}>${time(from)}</a>`,
  Lasted: (partition) => duration(partition.until_ms - partition.from_ms),
  Sides: (partition) => partition.sides.map((side) => names(side.toSorted())).join('  |  '),
  Conflicts: (partition) => number(partition.conflicts),
  Report: ({ id, complete, uncertain }) => html`<a href=${link('partition', { id })}>Open the report</a>
    ${' '}${!complete && badge('incomplete')}${' '}${uncertain && badge('uncertain')}`,
};

const FINDING_TITLES = {
  ran_twice: 'Ran twice',
  lost_lease: 'Lost its lease',
  overruled: 'Overruled successes',
  input_lost: 'Used a result that was overruled',
  lost_to_deletion: 'Succeeded, but the task was deleted',
};
const FINDING = {
  Name: ({ name }) => (/^(tasks|vms)\//.test(name) ? documentLink(name) : name),
  Details: ({ cause, attempts, leases = [] }) => attempts
    ? [badge(cause, cause === 'both_sides' ? 'bad' : 'idle'), attemptList(attempts)]
    : leases.map(({ holder, token }) => `${holder} had the token ${token}`).join(', '),
};
const OVERRULED = {
  Field: ({ document, field }) => [documentLink(document), ` · ${field}`],
  Written: OUTCOME.Written,
  Result: ({ writes }) => `The value of ${nameOf(writes[0].node)} won`,
};

export function PastPartitions() {
  return html`<h2>Past partitions</h2>
    <${Listing} label="Past partitions" path="v1/partitions" cursor="before" columns=${SUMMARY}
      everyMs=${TIMED_REFRESH_MS} none="No finished partition has been reported." />`;
}

export function Partition({ id }) {
  return id ? html`<${Report} id=${id} />` : html`<${PastPartitions} />`;
}

function Report({ id }) {
  return shown(useAnswer(`v1/partitions/${encodeURIComponent(id)}`), (report) => [
    summary(report),
    findingsOf(report),
    overruledValuesOf(report),
    conflictsOf(report),
    documents('Changed on both sides', report.diverged, 'No document was changed on both sides.'),
    documents('Tasks, VMs and other work that changed', report.work, 'No work changed during the partition.'),
    report.locks.length > 0 && html`<${Card} title="Locks that were granted · ${number(report.locks.length)}">
      <ul>${report.locks.map(({ name, token }) => html`<li>${name} was granted with the token ${token}.</li>`)}</ul>
    <//>`,
  ]);
}

function summary(report) {
  const named = (node) => report.names[node] ?? nameOf(node);
  const quorum = (side) => (side.quorum === null ? 'quorum unknown' : `${side.quorum ? 'with' : 'without'} a quorum`);
  const remarks = [
    ...(report.uncertain.length > 0 ? [`The side of ${names(report.uncertain.map(named))} is a guess.`] : []),
    ...report.silent.map((node) => `${named(node)} has sent no report yet, and will not if it has restarted.`),
    ...report.away.map((node) => `${named(node)} was still unreachable.`),
    ...report.one_way.map(({ node, could_not_reach: other }) =>
      `${named(node)} could not reach ${named(other)}, but ${named(other)} could reach ${named(node)}.`),
    ...report.apart_within.map((pair) =>
      `${names(pair.map(named))} could not reach each other, but others on their side reached both.`),
  ];
  const lasted = duration(report.until_ms - report.from_ms);
  return html`<${Card} title="From ${time(report.from_ms)} until ${time(report.until_ms)} · ${lasted}"
      more=${[link('partition'), 'All partitions']}>
    <dl>${report.sides.map((side, index) => html`
      <dt>Side ${index + 1}</dt>
      <dd>${side.members.map(named).toSorted().join(', ')} (${quorum(side)}) changed ${many(side.changed, 'document')}.
      </dd>`)}
    </dl>
    ${remarks.map((remark) => html`<p class="note">${remark}</p>`)}
  <//>`;
}

function findingsOf({ id, findings }) {
  const kinds = Object.entries(FINDING_TITLES).filter(([kind]) => findings[kind]);
  if (!kinds.length) return html`<${Card} title="Work to check · 0"><p>No task ran twice, and no lease was lost.</p><//>`;
  return kinds.map(([kind, title]) => html`<h2>${title} · ${number(findings[kind].count)}</h2>
    <${Listing} label=${title} path="v1/partitions/${encodeURIComponent(id)}/findings" query=${{ kind }}
      columns=${FINDING} keyOf=${({ name }) => name} none="Nothing is left." />`);
}

function overruledValuesOf({ overruled_values: fields, overruled_documents: { count, names: some } }) {
  return fields.length > 0 && html`<${Card} title="Overruled values">
    <${PagedTable} label="Overruled values" columns=${OVERRULED} rows=${fields} />
    ${count > some.length && html`<p class="note">${many(count - some.length, 'more document')} had such values.</p>`}
  <//>`;
}

const CONFLICT = { Conflict: placeColumn, ...OUTCOME };

function conflictsOf({ id, sides, conflicts, conflict_count: count }) {
  return html`<${Card} title="Conflicts between the sides · ${number(count)}">
    <div class="outcomes">
      <${PagedTable} label="Conflicts between the sides" columns=${CONFLICT} rows=${conflicts}
        none="The partition caused no conflict." />
    </div>
    ${count > conflicts.length && html`<p class="note">The report names only ${number(conflicts.length)} of them.</p>`}
    ${sides.length > 1 && html`<p class="muted">
      To see all fields in which the sides differed, including those that one side removed, run
      ${' '}${code(`folkmoot partition resolve ${operand(id, '--keep newest --dry-run')}`)}.
    </p>`}
  <//>`;
}

function documents(title, { count, names: some }, none) {
  const links = some.map((name, index) => [index > 0 && ', ', documentLink(name, titleOf(name))]);
  return html`<${Card} title="${title} · ${number(count)}">
    <p>${count > 0 ? links : none}${count > some.length && ` and ${number(count - some.length)} more`}</p>
  <//>`;
}
