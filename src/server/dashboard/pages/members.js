// All members with their lag, and the partitions that have ended.

import { lag } from '../live.js';
import { Charts } from '../parts/chart.js';
import { byName, stateOf } from '../parts/fleet.js';
import { Listing, PagedTable } from '../parts/listing.js';
import { duration, names, number, time } from '../parts/text.js';
import { badge, code, html, shown } from '../parts/view.js';

const MEMBER = {
  Member: (member) => html`${member.name} ${member.self && html`<span class="muted">this node</span>`}`,
  State: (member) => badge(stateOf(member)),
  'Missing writes': (member) => (member.lacks ? number(member.missing) : 'unknown'),
  'Own writes': (member) => number(member.written),
  Id: (member) => code(member.node),
};

const PARTITION = {
  Began: (partition) => time(partition.from_ms),
  Lasted: (partition) => duration(partition.until_ms - partition.from_ms),
  Sides: (partition) => partition.sides.map((side) => names(side.toSorted())).join('  |  '),
  Conflicts: (partition) => number(partition.conflicts),
  Report: (partition) => badge(partition.complete ? 'complete' : 'incomplete'),
  Id: (partition) => partition.id,
};

export function Members() {
  return html`<div class="card"><${MemberTable} /></div>
    <${Charts} />
    <h2>Past partitions</h2>
    <${Listing} label="Past partitions" path="v1/partitions" cursor="before" columns=${PARTITION} watch="partitions/"
      none="No finished partition has been reported." />`;
}

function MemberTable() {
  const isWell = (member) => ['alive', 'unlinked'].includes(stateOf(member));
  return shown(lag.value, ({ members }) => html`<${PagedTable} label="Members" columns=${MEMBER}
    rows=${members.toSorted((a, b) => isWell(a) - isWell(b) || byName(a, b))} none="This node has no cluster yet." />`);
}
