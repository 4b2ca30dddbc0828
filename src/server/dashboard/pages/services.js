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

/**
 * The same texts as in the command line. Keep them equal to `Display for Answer` in src/fleet/services/answer.rs.
 */
const OUTCOMES = {
  passed: 'passed',
  bad_status: 'bad HTTP status',
  exited: 'ended by a signal',
  refused: 'connection refused',
  broken: 'no valid response',
  timed_out: 'timed out',
  unreachable: 'no address or no route',
  forbidden: 'target not allowed',
  unknown_command: 'command not defined',
  not_started: 'could not start',
};
const CODES = { bad_status: 'HTTP status', exited: 'exit code' };

const answer = ({ outcome, code }) =>
  Number.isInteger(code) && CODES[outcome] ? `${CODES[outcome]} ${code}` : (OUTCOMES[outcome] ?? outcome);

export function Services() {
  return html`<${Listing} label="Services" path="v1/services" watch="services/" everyMs=${TIMED_REFRESH_MS}
    columns=${COLUMNS} none=${'No services. Add one with `folkmoot service add`.'} />`;
}
