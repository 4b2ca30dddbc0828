// The work of the fleet on the overview: how many services, tasks and VMs are in each state, and which ones fail.

import { TIMED_REFRESH_MS, useAnswer } from '../api.js';
import { firing } from '../live.js';
import { link } from '../route.js';
import { SERVICE_TONES, serviceCounts, useServices } from '../pages/services.js';
import { taskCounts, useQueues } from '../pages/tasks.js';
import { trouble, useVmSummary, VM_FAILING, VM_TONES, vmBadge, vmCounts, vmLink } from '../pages/vms.js';
import { gist, TASK_TONES, taskLink } from './attempts.js';
import { Counts, total } from './counts.js';
import { many, number, words } from './text.js';
import { badge, Card, documentLink, empty, html, prose, shown } from './view.js';

const LINES_MAX = 2;

export const useWork = () => ({ services: useServices(), queues: useQueues(), vms: useVmSummary() });

const detail = (text) => html`<p class="muted">${text}</p>`;

/** The lines for the top of the overview. Single tasks fail in any busy fleet, so they are not listed there. */
export function workFindings({ services, vms }) {
  const { split, stray, expired, unreachable, crashing, down } = vmCounts(vms.data ?? {});
  const unavailable = services.data && serviceCounts(services.data).unavailable;
  const finding = (count, noun, [one, several], rest) =>
    count > 0 && { tone: 'bad', title: `${many(count, noun)} ${count === 1 ? one : several}`, advice: '', ...rest };
  const ofVms = (condition) => ({ page: 'VMs', parameters: { condition } });
  return [
    finding(split, 'VM', ['is split', 'are split'], {
      ...ofVms('split'),
      advice: 'Several hosts report that they run the same VM. This can damage its disks.',
    }),
    finding(stray, 'VM', ['is out of control', 'are out of control'], {
      ...ofVms('stray'),
      advice: 'A VM may run where no supervisor can stop it, so no other worker gets it.',
    }),
    finding(expired, 'VM', ['has lost its host', 'have lost their hosts'], ofVms('expired')),
    finding(unreachable, 'VM', ['is on an unreachable host', 'are on unreachable hosts'], ofVms('unreachable')),
    finding(crashing, 'VM', ['keeps crashing', 'keep crashing'], ofVms('crashing')),
    finding(down, 'VM', ['is down', 'are down'], ofVms('down')),
    finding(unavailable, 'service', ['is unavailable', 'are unavailable'], { page: 'services' }),
  ];
}

export function Work({ services, queues, vms }) {
  return html`<div class="siblings work">
    <${Card} title="Services" more=${[link('services'), 'All services']}>${shown(services, ofServices)}<//>
    <${Card} title="Tasks" more=${[link('tasks'), 'All tasks']}>
      ${shown(queues, ({ items }) => html`<${OfTasks} counts=${taskCounts(items)} />`)}
    <//>
    <${Card} title="VMs" more=${[link('vms'), 'All VMs']}>${shown(vms, ofVms)}<//>
  </div>`;
}

function ofServices({ outside, inside }) {
  const services = [...outside, ...inside];
  const failing = ['unavailable', 'degraded'].flatMap((state) => services.filter((it) => it.state === state));
  const linkOf = (it) => outside.includes(it)
    ? documentLink(`services/${it.name}`, it.name)
    : html`<a href=${link('services')}>${it.name}</a>`;
  const line = (it) => html`${linkOf(it)}${badge(it.state, SERVICE_TONES[it.state])}${detail(it.detail)}`;
  return html`<${Summary} noun="service" counts=${serviceCounts({ outside, inside })} tones=${SERVICE_TONES}
    linkTo=${(state) => link('services', { state })} failing=${failing.length} examples=${failing} line=${line} />`;
}

function OfTasks({ counts }) {
  const { data } = useAnswer(`v1/tasks?state=failed&limit=${LINES_MAX}`, { everyMs: TIMED_REFRESH_MS });
  const line = ({ id, queue, error }) =>
    html`${taskLink(id)}${badge('failed')}${detail(`${queue}: ${gist(error ?? 'no error text')}`)}`;
  return html`<${Summary} noun="task" counts=${counts} tones=${TASK_TONES} failing=${counts.failed} word="failed"
    linkTo=${(state) => link('tasks', { state })} examples=${data?.items ?? []} line=${line}
    alerts=${firing('queue_stuck', 'task_result_lost')} />`;
}

function ofVms(summary) {
  const counts = vmCounts(summary);
  const line = (vm) => html`${vmLink(vm)}${vmBadge(vm)}${detail(trouble(vm))}`;
  return html`<${Summary} noun="VM" counts=${counts} tones=${VM_TONES} failing=${total(counts, VM_FAILING)}
    linkTo=${(condition) => link('vms', { condition })} examples=${summary.failing} line=${line}
    alerts=${firing('vm_unconfirmed')} />`;
}

/** `alerts` are about trouble that no count shows. */
function Summary({ noun, failing, word = 'failing', examples, line, alerts = [], ...bar }) {
  if (!total(bar.counts) && !alerts.length) return empty(`No ${noun}s.`);
  const ofAlert = ({ kind, severity, text }) =>
    html`<a href=${link('alerts')}>${words(kind)}</a>${badge(severity)}${detail(prose(text))}`;
  const lines = [...examples.slice(0, failing && LINES_MAX).map(line), ...alerts.slice(0, LINES_MAX).map(ofAlert)];
  return html`<p class="figure ${failing ? 'bad' : ''}">
      <strong>${number(failing)} ${word}</strong> of ${number(total(bar.counts))}
      ${alerts.length > 0 && [' ', badge(many(alerts.length, 'alert'), 'warn')]}
    </p>
    <${Counts} ...${bar} />
    ${lines.length > 0 && html`<ul class="lines">${lines.map((each) => html`<li>${each}</li>`)}</ul>`}`;
}
