// The locks, their holders, the rest of their leases, and the programs that wait.

import { lag } from '../live.js';
import { link, submitTo } from '../route.js';
import { Bar } from '../parts/counts.js';
import { Listing } from '../parts/listing.js';
import { countdown, names } from '../parts/text.js';
import { badge, html } from '../parts/view.js';

/** No event announces a renewal. */
const EVERY_MS = 1_000;
/** A healthy holder renews its lease long before only this share is left. */
const LOW_SHARE = 0.2;

const COLUMNS = {
  Lock: ({ name }) => name,
  Holder: ({ holder }) => holder ?? badge('free'),
  'Time left': timeLeft,
  Token: ({ token }) => token,
  Waiting: ({ waiting }) => names(waiting ?? []),
};

function timeLeft({ lease, lease_ms: whole, expires_in_ms: left }) {
  if (left === null) return badge(lease);
  const tones = { 'ms left': left < whole * LOW_SHARE ? 'warn' : 'good', 'ms used': 'used' };
  return html`<div class="lease">
    <${Bar} counts=${{ 'ms left': left, 'ms used': whole - left }} tones=${tones} />
    <span>${countdown(left)} <span class="muted">of ${countdown(whole)}</span></span>
  </div>`;
}

export function Locks({ all = '', search = '' }) {
  const none = search ? 'No lock matches.' : 'No locks. Acquire one with `folkmoot lock acquire`.';
  return html`<div class="tabs">
      <a href=${link('locks', { search })} aria-current=${!all}>Named locks</a>
      <a href=${link('locks', { search, all: 'yes' })} aria-current=${!!all}>With tasks and VMs</a>
    </div>
    <form onSubmit=${submitTo('locks')}>
      <input type="hidden" name="all" value=${all} />
      <label class="wide">Name<input name="search" defaultValue=${search} /></label>
      <button>Find</button>
    </form>
    <${Listing} label="Locks" path="v1/locks" query=${{ search, plain: !all }} everyMs=${EVERY_MS} columns=${COLUMNS}
      none=${(page) => (page.is_voter ? none : askVoters())} />`;
}

function askVoters() {
  const voters = names(lag.peek().data?.members.filter(({ voter }) => voter).map(({ name }) => name) ?? []);
  return `Only the voters know the locks. Open the dashboard of a voter${voters && `: ${voters}`}.`;
}
