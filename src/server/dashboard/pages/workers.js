// The workers, and the load of their hosts.

import { TIMED_REFRESH_MS } from '../api.js';
import { link } from '../route.js';
import { Listing } from '../parts/listing.js';
import { bytes, pairs, time } from '../parts/text.js';
import { badge, html } from '../parts/view.js';

const COLUMNS = {
  Worker: ({ id }) => html`<a href=${link('worker', { id })}>${id}</a>`,
  State: ({ state }) => badge(state),
  CPU: ({ figures }) => figures?.cpu_percent != null && `${Math.round(figures.cpu_percent)} %`,
  Memory: ({ figures }) =>
    figures?.memory_total_bytes && `${bytes(figures.memory_used_bytes)} of ${bytes(figures.memory_total_bytes)}`,
  Capacity: ({ capacity }) => pairs(capacity),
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
