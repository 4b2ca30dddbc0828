// The services, and the results of their health checks.

import { BUSY, useAnswer } from '../api.js';
import { link } from '../route.js';
import { Tiles } from '../parts/counts.js';
import { PagedTable } from '../parts/listing.js';
import { duration, many } from '../parts/text.js';
import { badge, Card, documentLink, html, shown } from '../parts/view.js';

/** A cluster checks at most this many services, so one answer has all of them. */
const SERVICES_MAX = 1_000;
export const SERVICE_TONES = { available: 'good', unchecked: 'idle', degraded: 'warn', unavailable: 'bad' };

export const useServices = () => useAnswer(`v1/services?limit=${SERVICES_MAX}`, { watch: 'services/', ...BUSY });

/** A degraded service has failed its last check, but its breaker is still closed. */
export function stateOfService({ available, health, last_check: check }) {
  if (available) return health === 'failing' ? 'degraded' : 'available';
  return check ? 'unavailable' : 'unchecked';
}

export function serviceCounts(states) {
  const count = (state) => states.filter((it) => it === state).length;
  return Object.fromEntries(Object.keys(SERVICE_TONES).map((state) => [state, count(state)]));
}

export function lastCheck({ last_check: check }) {
  if (!check) return 'never';
  const [result, age] = [answer(check.answer), duration(check.age_ms)];
  return check.repeats ? `${result} on ${check.node}, unchanged for ${age}` : `${result}, ${age} ago on ${check.node}`;
}

const COLUMNS = {
  Service: ({ name }) => documentLink(`services/${name}`, name),
  Health: ({ health, stale }) => [badge(health), stale && badge('stale', 'warn')],
  Available: ({ available }) => (available ? 'yes' : 'no'),
  Breaker: ({ breaker }) => badge(breaker),
  Failures: ({ failures }) => failures,
  'Last check': lastCheck,
};

/** The same texts as in the command line. Keep them equal to `Display for Answer` in src/fleet/services/answer.rs. */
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
  expired: 'no heartbeat',
  reported: 'reported a failure',
};
const CODES = { bad_status: 'HTTP status', exited: 'exit code' };

const answer = ({ outcome, code }) =>
  Number.isInteger(code) && CODES[outcome] ? `${CODES[outcome]} ${code}` : (OUTCOMES[outcome] ?? outcome);

const INSTANCE_COLUMNS = {
  Instance: ({ service, node, id }) => documentLink(`instances/${service}/${node}/${id}`, `${service}/${node}/${id}`),
  Endpoint: ({ endpoint }) => endpoint,
  Health: ({ health, reachable }) => [badge(health), !reachable && badge('unreachable', 'warn')],
  Available: COLUMNS.Available,
  Breaker: COLUMNS.Breaker,
  'Last result': (instance) => (instance.answer ? answer(instance.answer) : 'none'),
};

export const useInstances = () =>
  useAnswer('v1/instances?limit=1000', { watch: 'instances/', allPages: true, ...BUSY });

/** The services that have these instances. A service is degraded if only some of its instances work. */
export function servicesOf(instances) {
  return [...Map.groupBy(instances, ({ service }) => service.toLowerCase())].map(([name, all]) => {
    const working = all.filter(({ available, reachable }) => available && reachable).length;
    const state = working === all.length ? 'available' : working ? 'degraded' : 'unavailable';
    return { name, state, detail: `${working} of ${many(all.length, 'instance')} available` };
  });
}

/** A tile counts services, as the overview does: those with instances, and those outside the fleet. */
export function Services({ state = '', host = '' }) {
  const [outside, instances] = [useServices(), useInstances()];
  const urgency = (service) => Object.keys(SERVICE_TONES).indexOf(stateOfService(service));
  return shown(outside, ({ items, next }) => shown(instances, ({ items: all }) => {
    const states = new Map(servicesOf(all).map(({ name, state }) => [name, state]));
    const services = items.filter((service) => !host && (!state || stateOfService(service) === state));
    const rows = all.filter((it) => (!host || it.node === host) &&
      (!state || states.get(it.service.toLowerCase()) === state));
    const none = state || host ? 'No service matches.' : 'No services. See `folkmoot service add`.';
    return html`
      <${Tiles} counts=${serviceCounts([...items.map(stateOfService), ...states.values()])} tones=${SERVICE_TONES}
        current=${state} linkTo=${(state) => link('services', { state })} />
      ${next && html`<p class="note">This page shows only the first ${SERVICES_MAX} services.</p>`}
      ${(services.length > 0 || !rows.length) && html`<div class="card"><${PagedTable} label="Services"
        columns=${COLUMNS} rows=${services.sort((a, b) => urgency(b) - urgency(a))} none=${none} /></div>`}
      ${rows.length > 0 && html`<${Card} title="${many(rows.length, 'instance')}${host && ` on ${host}`}">
        <${PagedTable} label="Instances" columns=${INSTANCE_COLUMNS}
          rows=${rows.sort((a, b) => a.available - b.available)} />
      <//>`}`;
  }));
}
