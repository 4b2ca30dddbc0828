// The attempts of a task, and their errors.

import { link } from '../route.js';
import { cut, duration, json, time } from './text.js';
import { badge, code, html } from './view.js';

export const TASK_TONES = {
  pending: 'waits',
  claimed: 'busy',
  running: 'busy',
  done: 'good',
  cancelled: 'idle',
  failed: 'bad',
};
const OUTCOME_TONES = { ...TASK_TONES, lost: 'bad', given_back: 'idle' };
const FLAGS = ['provisional', 'offline', 'lease_lost', 'overruled', 'input_lost', 'of_other_task'];
/** A list shows this much of the first and of the last line of an error. */
const LINE_LENGTH_MAX = 120;

export const taskLink = (id) => html`<a class="name" href=${link('task', { id })}>${id}</a>`;

/** An error in one line. Of a stack trace, this is the first and the last line, because one of them names the cause. */
export function gist(error) {
  const [first = '', ...rest] = error.split('\n').map((line) => line.trim()).filter(Boolean);
  return [first, ...rest.slice(-1)].map((line) => cut(line, LINE_LENGTH_MAX)).join(' … ');
}

/** Who ran an attempt, where, when, and with what outcome. */
export function attemptLine({ worker, host, started_ms: started, ended_ms: ended, outcome, ...flags }) {
  return html`${badge(outcome, OUTCOME_TONES[outcome])} ${worker}${host && ` at ${host}`}
    ${started != null && `, ${time(started)}`}${started != null && ended >= started && `, ${duration(ended - started)}`}
    ${FLAGS.filter((flag) => flags[flag]).map((flag) => [' ', badge(flag, 'warn')])}`;
}

export function attemptList(attempts) {
  const line = ({ error, result, ...attempt }) => html`<li>
    ${attemptLine(attempt)}
    ${error && [' ', code(gist(error))]}${result != null && [' ', code(`result: ${json(result, 60)}`)]}
  </li>`;
  return html`<ul class="writes sentence">${attempts.map(line)}</ul>`;
}
