// The workers, and the load of their hosts.

import { TIMED_REFRESH_MS } from '../api.js';
import { link } from '../route.js';
import { Listing } from '../parts/listing.js';
import { bytes, number, pairs, time } from '../parts/text.js';
import { badge, html } from '../parts/view.js';

/** What tasks, VMs and reservations leave of each resource. An automatic worker uses the resources of its host. */
export function freeOf({ id, capacity, free, host }) {
  const amounts = Object.entries(capacity).map(([name, whole]) => html`<p>
    ${name} ${free[name] ? number(free[name]) : badge('0', 'warn')} <span class="muted">of ${number(whole)}</span>
  </p>`);
  if (amounts.length) return amounts;
  return html`<span class="muted">${host && host !== id ? `shares with ${host}` : 'not declared'}</span>`;
}

/** The last measurement of a silent host says nothing about the present. */
const isFresh = ({ alive, metrics }, name) => alive && metrics[name]?.stale === false;

const COLUMNS = {
  Worker: ({ id }) => html`<a href=${link('worker', { id })}>${id}</a>`,
  State: ({ state }) => badge(state),
  'Free capacity': freeOf,
  'CPU load': (worker) => isFresh(worker, 'cpu_percent') && `${Math.round(worker.figures.cpu_percent)} %`,
  'Memory free': ({ figures, ...worker }) => isFresh(worker, 'memory_used_bytes') &&
    `${bytes(figures.memory_total_bytes - figures.memory_used_bytes)} of ${bytes(figures.memory_total_bytes)}`,
  Tasks: (worker) => worker.running_tasks.length,
  Finished: (worker) => worker.tasks_finished,
  Failed: (worker) => worker.tasks_failed,
  Lost: (worker) => worker.tasks_lost,
  Labels: ({ labels }) => pairs(labels),
  Heartbeat: ({ alive, heartbeat_ms: at }) => (alive ? 'regular' : at ? time(at) : 'never'),
};

export function Workers() {
  return html`<${Listing} label="Workers" path="v1/workers" watch="workers/" everyMs=${TIMED_REFRESH_MS}
    columns=${COLUMNS} none=${'No workers. Add one with `folkmoot worker register`.'} />`;
}
