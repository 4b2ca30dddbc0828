// The audit of this node, the newest record first.

import { isAdmin, nameOf, titleOf } from '../live.js';
import { submitTo } from '../route.js';
import { Listing } from '../parts/listing.js';
import { many, pairs, time, words } from '../parts/text.js';
import { code, documentLink, html } from '../parts/view.js';

/** These records are about system documents, which only admins can open. */
const OF_SYSTEM = ['member_changed', 'policy_changed', 'token_changed'];

const COLUMNS = {
  Time: (record) => time(record.at_ms),
  Event: ({ kind }) => words(kind),
  By: ({ actor }) => actor && nameOf(actor),
  Document: ({ document, kind }) => document &&
    (isAdmin.value || !OF_SYSTEM.includes(kind) ? documentLink(document, titleOf(document)) : titleOf(document)),
  Details: ({ detail }) => code(pairs(detail, 100)),
};

export function Audit({ prefix = '' }) {
  const note = ({ unreadable }) => unreadable?.length > 0 && html`<p class="note">
    ${many(unreadable.length, 'record')} cannot be read. Run ${code('folkmoot history audit verify')}.
  </p>`;
  return html`<form onSubmit=${submitTo('audit')}>
      <label class="wide">Document begins with<input name="prefix" defaultValue=${prefix} placeholder="vms/" /></label>
      <button>Find</button>
    </form>
    <${Listing} label="Audit" path="v1/audit" query=${{ newest: true, prefix }} columns=${COLUMNS} note=${note}
      none="No record matches." />`;
}
