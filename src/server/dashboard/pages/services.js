// The services, and the results of their health checks.

import { BUSY, useAnswer } from '../api.js';
import { firing, hasCollection, hasPartOf } from '../live.js';
import { link } from '../route.js';
import { Tiles } from '../parts/counts.js';
import { PagedTable } from '../parts/listing.js';
import { duration, many } from '../parts/text.js';
import { badge, Card, documentLink, html, shown } from '../parts/view.js';

/** A cluster checks at most this many services, so one answer has all of them. */
const SERVICES_MAX = 1_000;
export const SERVICE_TONES = { available: 'good', unchecked: 'idle', degraded: 'warn', unavailable: 'bad' };

const NO_ITEMS = { data: { items: [] } };

/**
 * The answer has the services `outside` the fleet, the `instances`, and the services `inside` that these make up. Each
 * service has its `name`, its `state` and a `detail`.
 */
export function useServices() {
  const [hasOutside, hasInstances] = [hasCollection('services'), hasPartOf('instances')];
  const ofOutside = useAnswer(hasOutside && `v1/services?limit=${SERVICES_MAX}`, { watch: 'services/', ...BUSY });
  const allInstances = { watch: 'instances/', allPages: true, ...BUSY };
  const ofInside = useAnswer(hasInstances && 'v1/instances?limit=1000', allInstances);
  const [checked, registered] = [hasOutside ? ofOutside : NO_ITEMS, hasInstances ? ofInside : NO_ITEMS];
  const error = checked.error ?? registered.error;
  if (!checked.data || !registered.data) return { error };
  const instances = registered.data.items;
  const inside = servicesOf(instances);
  const outside = withAlerts(checked.data.items, inside);
  return { error, data: { outside, inside, instances, next: checked.data.next } };
}

/** Only its alert tells of a service that no node ever checks, or that is not listed because it is invalid. */
function withAlerts(items, inside) {
  const services = new Map(items.map((it) => [it.name, { ...it, state: stateOfService(it), detail: lastCheck(it) }]));
  for (const { subject: name, text } of firing('service_unavailable')) {
    const known = services.get(name);
    if (known?.last_check || !known && inside.some((it) => it.name === name.toLowerCase())) continue;
    services.set(name, { health: 'unknown', ...known, name, state: 'unavailable', detail: text });
  }
  return [...services.values()];
}

/** A degraded service has failed its last check, but its breaker is still closed. */
function stateOfService({ available, health, last_check: check }) {
  if (available) return health === 'failing' ? 'degraded' : 'available';
  return check ? 'unavailable' : 'unchecked';
}

export function serviceCounts({ outside, inside }) {
  const count = (state) => [...outside, ...inside].filter((it) => it.state === state).length;
  return Object.fromEntries(Object.keys(SERVICE_TONES).map((state) => [state, count(state)]));
}

function lastCheck({ health, last_check: check }) {
  if (!check) return 'never';
  if (!check.repeats) return `${answer(check.answer)}, ${duration(check.age_ms)} ago on ${check.node}`;
  // The cause of the failures may have changed meanwhile.
  const streak = ['failing', 'unconfirmed'].includes(health) ? 'failing' : 'unchanged';
  return `${answer(check.answer)} on ${check.node}, ${streak} for ${duration(check.streak_ms)}`;
}

const COLUMNS = {
  Service: ({ name }) => documentLink(`services/${name}`, name),
  Health: ({ health, stale }) => [badge(health), stale && badge('stale', 'warn')],
  Available: ({ available }) => (available ? 'yes' : 'no'),
  Breaker: ({ breaker }) => badge(breaker),
  Failures: ({ failures }) => failures,
  'Last check': ({ detail }) => html`<span class="sentence">${detail}</span>`,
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

/** The services that have these instances. A service is degraded if only some of its instances work. */
function servicesOf(instances) {
  return [...Map.groupBy(instances, ({ service }) => service.toLowerCase())].map(([name, all]) => {
    const working = all.filter(({ available, reachable }) => available && reachable).length;
    const state = working === all.length ? 'available' : working ? 'degraded' : 'unavailable';
    return { name, state, detail: `${working} of ${many(all.length, 'instance')} available` };
  });
}

/** A tile counts services, as the overview does: those with instances, and those outside the fleet. */
export function Services({ state = '', host = '' }) {
  const urgency = (service) => Object.keys(SERVICE_TONES).indexOf(service.state);
  return shown(useServices(), ({ outside, inside, instances, next }) => {
    const states = new Map(inside.map(({ name, state }) => [name, state]));
    const services = outside.filter((service) => !host && (!state || service.state === state));
    const rows = instances.filter((it) => (!host || it.node === host) &&
      (!state || states.get(it.service.toLowerCase()) === state));
    const none = state || host ? 'No service matches.' : 'No services. See `folkmoot service add`.';
    return html`
      <${Tiles} counts=${serviceCounts({ outside, inside })} tones=${SERVICE_TONES}
        current=${state} linkTo=${(state) => link('services', { state })} />
      ${next && html`<p class="note">This page shows only the first ${SERVICES_MAX} services.</p>`}
      ${(services.length > 0 || !rows.length) && html`<div class="card"><${PagedTable} label="Services"
        columns=${COLUMNS} rows=${services.sort((a, b) => urgency(b) - urgency(a))} none=${none} /></div>`}
      ${rows.length > 0 && html`<${Card} title="${many(rows.length, 'instance')}${host && ` on ${host}`}">
        <${PagedTable} label="Instances" columns=${INSTANCE_COLUMNS}
          rows=${rows.sort((a, b) => a.available - b.available)} />
      <//>`}`;
  });
}
