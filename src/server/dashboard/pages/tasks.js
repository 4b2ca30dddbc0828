// The queues with their counts, and their tasks. Failed tasks can be retried: one, or all of a queue.

import { useState } from '../vendor/hooks.js';
import { BUSY, request, useAnswer } from '../api.js';
import { editing } from '../live.js';
import { link, submitTo } from '../route.js';
import { Action, editHint } from '../parts/action.js';
import { attemptList, gist, TASK_TONES, taskLink } from '../parts/attempts.js';
import { Bar, Tiles } from '../parts/counts.js';
import { Listing, PagedTable } from '../parts/listing.js';
import { duration, json, many, number, time } from '../parts/text.js';
import { badge, code, html, shown } from '../parts/view.js';

const QUEUES_PER_PAGE = 8;
/** One request retries hundreds of tasks, and the voters decide each of them. */
const RETRY_TIMEOUT_MS = 60_000;
const STATES = Object.keys(TASK_TONES);
export const RETRIED = ['failed', 'cancelled'];
const BLOCKERS_SHOWN = 3;

/** The counts are cheap to read. A watch would send an event for each step of each task. */
export const useQueues = (version) => useAnswer('v1/queues', { version });

export function taskCounts(queues) {
  const count = (state) => queues.reduce((sum, { tasks }) => sum + (tasks[state] ?? 0), 0);
  return Object.fromEntries(STATES.map((state) => [state, count(state)]));
}

export function Tasks({ queue = '', state = '', prefix = '' }) {
  const [report, onDone] = useState();
  return html`${shown(useQueues(report), ({ items }) => html`<${Queues} ...${{ items, queue, state, onDone }} />`)}
    ${report && html`<p class="note good" role="status">
      Retried ${many(report.retried, 'task')}. ${report.skipped > 0 && `Skipped ${number(report.skipped)}.`}
    </p>`}
    <form onSubmit=${submitTo('tasks')}>
      <input type="hidden" name="state" value=${state} />
      <label class="wide">Id begins with<input name="prefix" defaultValue=${prefix} /></label>
      <label>Queue<input name="queue" defaultValue=${queue} /></label>
      <button>Find</button>
    </form>
    <${Listing} label="Tasks" path="v1/tasks" query=${{ queue, state, prefix }} watch="tasks/" ...${BUSY}
      columns=${taskColumns(onDone)} keyOf=${({ id }) => id}
      none=${queue || state || prefix ? 'No task matches.' : 'No tasks. Add one with `folkmoot task create`.'} />`;
}

function Queues({ items, queue, state, onDone }) {
  const rows = items.filter((each) => !queue || each.queue === queue).sort((a, b) => !a.tasks.failed - !b.tasks.failed);
  const counts = taskCounts(rows);
  return html`<${Tiles} counts=${counts} tones=${TASK_TONES} current=${state}
      linkTo=${(state) => link('tasks', { queue, state })} />
    ${items.length > 0 && html`<section class="card">
      <div class="card-head">
        <h2>${queue ? html`<a href=${link('tasks', { state })}>All queues</a> / ${queue}` : 'Queues'}</h2>
        ${counts.failed > 0 && editHint('retry')}
      </div>
      <${PagedTable} label="Queues" columns=${queueColumns(onDone, rows.some((it) => it.blocked))} rows=${rows}
        rowsMax=${QUEUES_PER_PAGE} keyOf=${({ queue }) => queue} none="This queue has no tasks." />
    </section>`}`;
}

function queueColumns(onDone, hasBlocked) {
  const count = (state) => ({ queue, tasks }) => tasks[state]
    ? html`<a class=${TASK_TONES[state]} href=${link('tasks', { queue, state })}>${number(tasks[state])}</a>`
    : html`<span class="muted">0</span>`;
  const blocked = ({ queue, blocked, stuck }) => blocked > 0 && html`<a class=${stuck ? 'bad' : 'waits'}
    href=${link('tasks', { queue, state: 'blocked' })}>${number(blocked)}</a>`;
  const retry = ({ queue, tasks }) => tasks.failed > 0 && html`<${RetryQueue} ...${{ queue, onDone }} />`;
  return {
    Queue: ({ queue, paused }) =>
      html`<a href=${link('tasks', { queue })}>${queue}</a>${paused && badge('paused', 'warn')}`,
    States: ({ tasks }) => html`<${Bar} counts=${tasks} tones=${TASK_TONES} />`,
    ...Object.fromEntries(STATES.map((state) => [state[0].toUpperCase() + state.slice(1), count(state)])),
    ...(hasBlocked && { Blocked: blocked }),
    'Longest wait': ({ waiting_ms: ms }) => ms != null && duration(ms),
    ...(editing.value && { Action: retry }),
  };
}

export const taskBadges = ({ state, stale, provisional, unfit, lease, cancel, blocked_by: blockers }) => [
  badge(state, TASK_TONES[state]),
  provisional && badge('provisional', 'warn'),
  lease === 'expired' && badge('lease_expired', 'bad'),
  cancel && TASK_TONES[state] === 'busy' && badge('being_cancelled', 'warn'),
  blockers && badge('blocked', blockers[0].stuck ? 'bad' : 'waits'),
  unfit && badge('unfit', 'bad'),
  stale?.length > 0 && badge('stale', 'warn'),
];

const taskColumns = (onDone) => ({
  Task: ({ id }) => taskLink(id),
  State: taskBadges,
  ...(editing.value && {
    Action: ({ id, state }) => RETRIED.includes(state) && html`<${Retry} ...${{ id, onDone }} />`,
  }),
  Queue: ({ queue }) => queue,
  Worker: ({ worker }) => worker,
  Attempt: attemptCell,
  Created: (task) => time(task.created_ms),
  Details: details,
});

function attemptCell({ attempt, max_attempts: limit, attempts }) {
  const count = `${attempt} of ${limit}`;
  return attempts.length > 0 ? html`<details><summary>${count}</summary>${attemptList(attempts)}</details>` : count;
}

export function waitsFor(blockers, shownMax = BLOCKERS_SHOWN) {
  const reason = ({ state, stuck }) => (stuck && state === 'pending' ? 'stuck' : (state ?? 'missing'));
  const one = (it, at) => html`${at > 0 && ', '}${taskLink(it.id)} (${reason(it)})`;
  const more = blockers.length - shownMax;
  return html`waits for ${blockers.slice(0, shownMax).map(one)}${more > 0 && ` and ${number(more)} more`}`;
}

/** The latest `error` and `result` of a task. Until the voters have settled a report, only its attempt has them. */
export function reportOf(task) {
  const saved = !task.offline && task.attempts.findLast((it) => it.provisional && (it.error ?? it.result) != null);
  if (saved) return { error: saved.error, result: saved.result };
  return { error: task.state === 'done' ? null : task.error, result: task.result };
}

function details(task) {
  if (task.unfit) return html`<p class="long">${task.unfit}</p>`;
  if (task.blocked_by) return html`<p class="long">${waitsFor(task.blocked_by)}</p>`;
  const { error, ...values } = { ...task, ...reportOf(task) };
  if (error) return code(`error: ${gist(error)}`);
  const field = ['result', 'progress', 'payload'].find((name) => values[name] != null);
  return field && code(`${field}: ${json(values[field], 60)}`);
}

export function Retry({ id, onDone }) {
  const path = `v1/tasks/${encodeURIComponent(id)}`;
  const send = (isPreview) => (isPreview ? request('GET', path) : request('POST', `${path}/retry`));
  const show = (task) => html`<p>The task ${code(id)} will run again.</p>${details(task)}`;
  return html`<${Action} label="Retry" confirm="Retry the task" ...${{ send, show }}
    effect=${({ state, error }) => [state, error]} onDone=${() => onDone({ retried: 1 })} />`;
}

function RetryQueue({ queue, onDone }) {
  const path = `v1/queues/${encodeURIComponent(queue)}`;
  async function send(isPreview) {
    if (isPreview) return request('GET', path);
    let [retried, skipped, after] = [0, 0];
    do {
      const page = await request('POST', `${path}/retry`, { body: { after }, timeoutMs: RETRY_TIMEOUT_MS });
      [retried, skipped, after] = [retried + page.retried, skipped + page.skipped, page.next];
      // If a later request fails, the user still sees what was done.
      onDone({ retried, skipped });
    } while (after);
    return { retried, skipped };
  }
  const show = ({ tasks }) => html`<p>
    All failed tasks of ${code(queue)} will run again. The queue now has ${many(tasks.failed ?? 0, 'failed task')}.
  </p>`;
  // The count is not part of the effect. In a busy queue, it would differ at each confirmation.
  return html`<${Action} label="Retry failed" confirm="Retry all" ...${{ send, show, onDone }}
    effect=${() => queue} />`;
}
