// The audit of this node, the newest record first: for the whole fleet, or for one host with what it runs.

import { BUSY, useAnswer, ZONE } from '../api.js';
import { isAdmin } from '../live.js';
import { link, submitTo, withQuery } from '../route.js';
import { Listing } from '../parts/listing.js';
import { many, time } from '../parts/text.js';
import { badge, Card, code, documentLink, html } from '../parts/view.js';
import { hostsOf, vmLink } from './vms.js';

const LINKS_MAX = 8;
const VMS_MAX = 1_000;
/** These records are about system documents, which only admins can open. */
const OF_SYSTEM = ['policy_changed', 'token_changed'];
/** A conflict has a page only until it ends. */
const OPENING = ['detected', 'reopened', 'escalated'];
const TONES = { unreachable: 'bad', reachable: 'good', ended: 'good', critical: 'bad', warning: 'warn' };

export const hostLink = (host, note) => html`<a href=${link('timeline', { host })}>${host}${note}</a>`;
const listed = (links) => links.map((each, index) => [index > 0 && ', ', index < LINKS_MAX ? each : '…'])
  .slice(0, LINKS_MAX + 1);

function linksOf({ kind, document, conflict, detail }) {
  const hosts = [detail?.hosts, kind === 'member_changed' && detail?.name].flat().filter(Boolean)
    .map((host) => hostLink(host));
  if (kind === 'vm_moved' && document) return [vmLink({ id: document.slice('vms/'.length) }), ...hosts];
  const mayOpen = document && kind !== 'member_changed' && (isAdmin.value || !OF_SYSTEM.includes(kind));
  const conflictLink = conflict && OPENING.includes(kind)
    && html`<a href=${link('conflict', { id: conflict })}>the conflict</a>`;
  return [mayOpen && documentLink(document), conflictLink, ...hosts].filter(Boolean);
}

const COLUMNS = {
  Time: (record) => time(record.at_ms),
  Kind: ({ kind, detail }) => badge(kind, kind === 'vm_moved' ? 'busy' : TONES[detail?.severity ?? detail?.change]),
  // The sentence quotes names and values, so a backtick in it is no markup.
  Event: ({ text }) => html`<span class="sentence verbatim">${text}</span>`,
  About: (record) => listed(linksOf(record)),
};

export function Timeline({ host = '', prefix = '', from = '', to = '' }) {
  const note = ({ unreadable }) => unreadable?.length > 0 && html`<p class="note">
    ${many(unreadable.length, 'record')} cannot be read. Run ${code('folkmoot timeline verify')}.
  </p>`;
  const query = { newest: true, host, prefix, from, to, zone: ZONE };
  return html`<form onSubmit=${submitTo('timeline')}>
      <label class="wide">Host<input name="host" defaultValue=${host} /></label>
      <label class="wide">Document begins with<input name="prefix" defaultValue=${prefix} placeholder="vms/" /></label>
      <label class="wide">Since<input name="from" defaultValue=${from} placeholder="yesterday 14:03" /></label>
      <label class="wide">Until<input name="to" defaultValue=${to} placeholder="2h ago" /></label>
      <button>Find</button>
    </form>
    ${host && html`<${Work} host=${host} />`}
    <${Listing} label="Timeline" path="v1/audit" query=${query} columns=${COLUMNS} note=${note}
      rowsOf=${({ items, texts }) => items.map((record, index) => ({ ...record, text: texts[index] }))}
      none="No record matches." />`;
}

function Work({ host }) {
  const found = useAnswer(withQuery('v1/vms', { search: host, limit: VMS_MAX }), { watch: 'vms/', ...BUSY }).data;
  const vms = found?.items.filter((vm) => hostsOf(vm).includes(host)) ?? [];
  const groups = {
    'Its VMs': vms.filter((vm) => !vm.unconfirmed || !(host in vm.unconfirmed)),
    'Moved away, stop not confirmed': vms.filter((vm) => vm.unconfirmed && host in vm.unconfirmed),
  };
  return html`<${Card} title=${host}>
    <dl>
      ${Object.entries(groups).map(([term, some]) => some.length > 0 && html`
        <dt>${term}</dt><dd>${listed(some.map(vmLink))}</dd>`)}
      <dt>What it runs</dt>
      <dd>${listed([
        html`<a href=${link('vms', { search: host })}>VMs</a>`,
        html`<a href=${link('worker', { id: host })}>tasks</a>`,
        html`<a href=${link('services', { host })}>instances of services</a>`,
      ])}</dd>
    </dl>
  <//>`;
}
