// The tasks of all queues.

import { TIMED_REFRESH_MS } from '../api.js';
import { link } from '../route.js';
import { Listing } from '../parts/listing.js';
import { cut, json, time } from '../parts/text.js';
import { badge, code, documentLink, html } from '../parts/view.js';

const STATES = ['', 'pending', 'claimed', 'running', 'done', 'failed', 'cancelled'];

const COLUMNS = {
  Task: ({ id }) => documentLink(`tasks/${id}`, id),
  State: (task) => [badge(task.state), task.stale?.length > 0 && badge('stale', 'warn')],
  Queue: ({ queue }) => queue,
  Worker: ({ worker }) => worker,
  Attempt: (task) => `${task.attempt} of ${task.max_attempts}`,
  Created: (task) => time(task.created_ms),
  Details: details,
};

function details(task) {
  if (task.error) return code(`error: ${cut(task.error, 120)}`);
  const field = ['result', 'progress', 'payload'].find((name) => task[name] != null);
  return field && code(`${field}: ${json(task[field], 60)}`);
}

export function Tasks({ state = '' }) {
  return html`<div class="tabs">
      ${STATES.map((each) => html`
        <a href=${link('tasks', { state: each })} aria-current=${each === state}>${each || 'all'}</a>`)}
    </div>
    <${Listing} label="Tasks" path="v1/tasks" query=${{ state }} watch="tasks/" everyMs=${TIMED_REFRESH_MS}
      columns=${COLUMNS}
      none=${state ? 'No task has this state.' : 'No tasks. Add one with `folkmoot queue push`.'} />`;
}
