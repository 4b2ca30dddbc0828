// All members with their lag, and the partitions that have ended.

import { lag } from '../live.js';
import { Charts } from '../parts/chart.js';
import { byName, stateOf } from '../parts/fleet.js';
import { PagedTable } from '../parts/listing.js';
import { duration, number } from '../parts/text.js';
import { badge, html, shown } from '../parts/view.js';
import { PastPartitions } from './partition.js';
import { hostLink } from './timeline.js';

const MEMBER = {
  Member: (member) => hostLink(member.name, member.self && [' ', html`<span class="muted">this node</span>`]),
  State: (member) => badge(stateOf(member)),
  Voter: ({ voter }) => (voter ? badge('voter', 'busy') : html`<span class="muted">no</span>`),
  Region: ({ region }) => region || html`<span class="muted">none</span>`,
  Address: ({ addresses }) => html`<span title=${addresses.join('\n')}>${addressOf(addresses)}</span>`,
  Version: ({ version }) => (version === ownVersion() ? version : [version, ' ', badge('differs', 'warn')]),
  'Last contact': ({ last_contact_ms: ms }) => (ms === null ? 'unknown' : ms < 1_000 ? 'now' : `${duration(ms)} ago`),
  'Missing writes': (member) => (member.lacks ? number(member.missing) : 'unknown'),
  'Own writes': (member) => number(member.written),
  Id: ({ node }) => html`<span class="id" title=${node}>${node}</span>`,
};

const ownVersion = () => lag.peek().data.members.find((member) => member.self)?.version;

/** Turns `/ip4/10.0.0.1/tcp/7118` into `10.0.0.1:7118`. Prefers an address that other hosts can use. */
function addressOf(addresses) {
  const best = addresses.find((address) => !/^\/ip(4\/127\.|6\/::1\/)/.test(address)) ?? addresses[0] ?? '';
  const [, family, host, , port] = best.split('/');
  return port ? `${family === 'ip6' ? `[${host}]` : host}:${port}` : best;
}

export function Members() {
  return html`<div class="card"><${MemberTable} /></div>
    <${Charts} fields=${['write_rate', 'lag']} />
    <${PastPartitions} />`;
}

function MemberTable() {
  const isWell = (member) => ['alive', 'unlinked'].includes(stateOf(member));
  return shown(lag.value, ({ members }) => html`<${PagedTable} label="Members" columns=${MEMBER}
    rows=${members.toSorted((a, b) => isWell(a) - isWell(b) || byName(a, b))} none="This node has no cluster yet." />`);
}
