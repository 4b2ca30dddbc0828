// The locks, their holders, and the programs that wait.

import { Listing } from '../parts/listing.js';
import { names } from '../parts/text.js';
import { badge, html } from '../parts/view.js';

const COLUMNS = {
  Lock: ({ name }) => name,
  Holder: ({ holder }) => holder ?? badge('free'),
  Lease: ({ lease }) => badge(lease),
  Token: ({ token }) => token,
  Waiting: ({ waiting }) => names(waiting ?? []),
};

export function Locks() {
  return html`<${Listing} label="Locks" path="v1/locks" columns=${COLUMNS}
    none=${'No locks. Acquire one with `folkmoot lock acquire`.'} />`;
}
