// Shows which members this node reaches, and which writes each member lacks.

import { AXIS_MAX } from '../live.js';
import { compact, many, number } from './text.js';
import { html } from './view.js';

const CHIPS_MAX = 24;

export const isReached = (member) => member.state === 'alive';
/** In a large cluster, a node connects only to some members. It knows nothing about the others. */
export const isUnlinked = (member) => member.state === 'unlinked';
export const isAway = (member) => !isReached(member) && !isUnlinked(member);
/** The API says `down`, but this node cannot know if that member still runs. */
const wordOf = (state) => (state === 'down' ? 'unreachable' : state);
export const stateOf = (member) => (isReached(member) && member.behind ? 'behind' : wordOf(member.state));
export const byName = (a, b) => COLLATOR.compare(a.name, b.name);
const COLLATOR = new Intl.Collator('en', { numeric: true });

export function PartitionMap({ members }) {
  const sorted = members.toSorted((a, b) => b.self - a.self || b.behind - a.behind || byName(a, b));
  const [reached, away] = [sorted.filter(isReached), sorted.filter(isAway)];
  const unlinked = members.filter(isUnlinked).length;
  return html`<div class="map">
    ${side('Connected', reached, 'near')}
    ${away.length > 0 && html`<div class="cut"></div>${side('Unreachable', away, 'far')}`}
  </div>
  ${unlinked > 0 && html`<p class="muted">
    In a cluster of this size, this node does not connect to ${many(unlinked, 'other member')}. The voters watch them.
  </p>`}`;
}

function side(title, members, place) {
  return html`<div class="side ${place}" role="group" aria-label=${title}>
    <h3>${title} · ${members.length}</h3>
    <ul>
      ${members.slice(0, CHIPS_MAX).map((member) => html`<li class="chip ${stateOf(member)}">
        ${member.name}
        ${member.self && html`<small>this node</small>`}
        ${stateOf(member) !== 'alive' && html`<small>${stateOf(member)}</small>`}
      </li>`)}
      ${members.length > CHIPS_MAX && html`<li class="muted">and ${members.length - CHIPS_MAX} more</li>`}
    </ul>
  </div>`;
}

export function Matrix({ members, writers }) {
  // The choice of rows ignores writes in transit. Otherwise the matrix would change all the time.
  const trouble = (member) => (stateOf(member) === 'alive' ? 0 : 1 + member.missing);
  const linked = members.filter((member) => !isUnlinked(member));
  const rows = linked.sort((a, b) => trouble(b) - trouble(a) || byName(a, b)).slice(0, AXIS_MAX).sort(byName);
  const columns = writers.map((member, index) => ({ ...members[member], index })).sort(byName);
  const hasFormer = rows.some((member) => member.lacks_of_former > 0);
  return html`<div class="scroll" tabindex="0" role="group" aria-label="Missing writes">
      <table class="matrix">
        <thead><tr>
          <th scope="col">lacks writes from →</th>
          ${columns.map((writer) => html`<th scope="col">${writer.name}</th>`)}
          ${hasFormer && html`<th scope="col">former members</th>`}
        </tr></thead>
        <tbody>${rows.map((member) => html`<tr>
          <th scope="row">${member.name}</th>
          ${columns.map((writer) => cell(member, member.lacks?.[writer.index], writer))}
          ${hasFormer && cell(member, member.lacks_of_former, { name: 'former members' })}
        </tr>`)}</tbody>
      </table>
    </div>
    <p class="muted">
      Each row counts the writes that one member lacks, including automatic writes such as heartbeats. Grey numbers
      are writes in transit. A question mark means unknown.
      ${members.length > AXIS_MAX && ` The matrix shows ${AXIS_MAX} of ${number(members.length)} members.`}
    </p>`;
}

function cell(member, count, writer) {
  if (member.node === writer.node && !count) return html`<td class="own"></td>`;
  if (!member.lacks) return html`<td title="${member.name} has not reported to this node">?</td>`;
  // Former members have no `node`. The node counts nothing between two members that it cannot reach.
  if (!count && isAway(writer.node ? writer : member)) {
    return html`<td title="This node cannot see the new writes of ${writer.name}">?</td>`;
  }
  const tone = !count ? 'whole' : stateOf(member) === 'alive' ? '' : isReached(member) ? 'warn' : 'bad';
  const title = `${member.name} lacks ${many(count, 'write')} of ${writer.name}`;
  return html`<td class=${tone} title=${title}>${compact(count)}</td>`;
}
