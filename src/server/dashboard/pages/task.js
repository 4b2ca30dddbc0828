// One task: its state, its attempts with their whole errors, and its payload and result.

import { useState } from '../vendor/hooks.js';
import { BUSY, useAnswer } from '../api.js';
import { link } from '../route.js';
import { editHint } from '../parts/action.js';
import { attemptLine, gist, taskLink } from '../parts/attempts.js';
import { countdown, time } from '../parts/text.js';
import { Card, empty, html, shown } from '../parts/view.js';
import { reportOf, RETRIED, Retry, taskBadges, waitsFor } from './tasks.js';

const useTask = (id, version) =>
  useAnswer(id && `v1/tasks/${encodeURIComponent(id)}`, { version, watch: `tasks/${id}`, ...BUSY });

/** A text keeps its lines. */
const block = (value) =>
  html`<pre class="block">${typeof value === 'string' ? value : JSON.stringify(value, null, 2)}</pre>`;

export function Task({ id }) {
  const [report, onDone] = useState();
  const answer = useTask(id, report);
  if (!id) return empty('The address names no task.');
  return shown(answer, (task) => {
    const { error, result } = reportOf(task);
    const values = { 'Last error': error, Result: result, Progress: task.progress, Payload: task.payload };
    return html`${notes(task).map((note) => note && html`<p class="note">${note}</p>`)}
      <${Card} title=${[id, ' ', taskBadges(task)]} more=${[link('document', { name: `tasks/${id}` }), 'Document']}>
        ${facts(task)}
        ${RETRIED.includes(task.state) && html`${editHint('retry')}<${Retry} ...${{ id, onDone }} />`}
      <//>
      <${Attempts} task=${task} />
      ${Object.entries(values).map(([title, value]) => value != null && html`
        <${Card} title=${title}>${block(value)}<//>`)}`;
  });
}

/** Other pages link to the document of a task, whose fields are hard to read. */
export function AttemptsOfDocument({ name }) {
  const id = name.match(/^tasks\/(.+)/s)?.[1];
  const task = useTask(id).data;
  return task && html`<${Attempts} task=${task} more=${[link('task', { id }), 'Open the task']} />`;
}

const notes = ({ provisional, offline, stale, unfit, writes_may_be_missing: lacksWrites }) => [
  provisional && `A node has changed this task without a quorum. The voters settle that once the network has healed${
    offline ? ', and may then prefer an attempt of the other side' : ''}.`,
  stale?.length > 0 && 'This node cannot reach a quorum, so the state may have changed.',
  unfit && `The task waits, because ${unfit}.`,
  lacksWrites && 'This node may not have all writes of the worker yet.',
];

function facts(task) {
  const { needs = {}, labels = {}, worker } = task.requires ?? {};
  const required = [...Object.entries(needs), ...Object.entries(labels)].map(([name, value]) => `${name}=${value}`);
  const all = {
    Queue: html`<a href=${link('tasks', { queue: task.queue })}>${task.queue}</a>`,
    Worker: task.worker,
    Attempt: `${task.attempt} of ${task.max_attempts}${task.round ? `, in retry ${task.round}` : ''}`,
    Created: time(task.created_ms),
    'Not before': task.state === 'pending' && task.not_before_ms > Date.now() && time(task.not_before_ms),
    Priority: task.priority !== 0 && task.priority,
    Needs: [...required, worker && `the worker ${worker}`].filter(Boolean).join(', '),
    'Time limit': task.timeout_ms && countdown(task.timeout_ms),
    Offline: task.offline && 'It also runs without a quorum',
    After: task.after?.map((id, index) => [index > 0 && ', ', taskLink(id)]),
    Blocked: task.blocked_by && waitsFor(task.blocked_by, Infinity),
  };
  return html`<dl>${Object.entries(all).map(([term, value]) => value && html`<dt>${term}</dt><dd>${value}</dd>`)}</dl>`;
}

function Attempts({ task: { attempts }, more }) {
  const item = ({ id, number, round, error, result, ...attempt }) => html`<li key=${id}>
    <p><strong>Attempt ${number}${round > 0 && ` of retry ${round}`}</strong> ${attemptLine(attempt)}</p>
    ${error && (gist(error) === error
      ? block(error)
      : html`<details><summary><code>${gist(error)}</code></summary>${block(error)}</details>`)}
    ${result != null && block(result)}
  </li>`;
  return html`<${Card} title="Attempts" more=${more}>
    ${attempts.length ? html`<ul class="attempts">${attempts.map(item)}</ul>` : empty('No attempt is recorded.')}
  <//>`;
}
