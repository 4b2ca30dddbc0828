// The services, and the results of their health checks.

import { TIMED_REFRESH_MS } from '../api.js';
import { Listing } from '../parts/listing.js';
import { duration } from '../parts/text.js';
import { badge, html } from '../parts/view.js';

const COLUMNS = {
  Service: ({ name }) => name,
  Health: ({ health, stale }) => [badge(health), stale && badge('stale', 'warn')],
  Available: ({ available }) => (available ? 'yes' : 'no'),
  Breaker: ({ breaker }) => badge(breaker),
  Failures: ({ failures }) => failures,
  'Last check': ({ last_check: check }) =>
    check ? `${answer(check.answer)}, ${duration(check.age_ms)} ago on ${check.node}` : 'never',
};

/** For example `timed out`, or `bad status 503`. */
const answer = ({ outcome, code }) => `${outcome.replaceAll('_', ' ')} ${code ?? ''}`.trim();

export function Services() {
  return html`<${Listing} label="Services" path="v1/services" watch="services/" everyMs=${TIMED_REFRESH_MS}
    columns=${COLUMNS} none=${'No services. Add one with `folkmoot service add`.'} />`;
}
