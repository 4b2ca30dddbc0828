// The work of the fleet on the overview: how many services, tasks and VMs are in each state, and which ones fail.

import { TIMED_REFRESH_MS, useAnswer } from '../api.js';
import { link } from '../route.js';
import {
  lastCheck, SERVICE_TONES, serviceCounts, servicesOf, stateOfService, useInstances, useServices,
} from '../pages/services.js';
import { TASK_TONES, taskCounts, useQueues } from '../pages/tasks.js';
import { trouble, useVmSummary, VM_FAILING, VM_TONES, vmBadge, vmLink } from '../pages/vms.js';
import { Counts, total } from './counts.js';
import { many, number } from './text.js';
import { badge, brief, Card, documentLink, empty, html, shown } from './view.js';

const LINES_MAX = 2;

export const useWork = () => ({ services: useAllServices(), queues: useQueues(), vms: useVmSummary() });

/** The services outside the fleet, and those with instances. Each has its `name`, its `state` and a `detail`. */
function useAllServices() {
  const [outside, instances] = [useServices(), useInstances()];
  if (!outside.data) return outside;
  if (!instances.data) return instances;
  const ofOutside = (it) => ({ name: it.name, state: stateOfService(it), detail: lastCheck(it), isOutside: true });
  return { ...outside, data: [...outside.data.items.map(ofOutside), ...servicesOf(instances.data.items)] };
}

const countsOf = (services) => serviceCounts(services.map(({ state }) => state));

/** The lines for the top of the overview. Single tasks fail in any busy fleet, so they are not listed there. */
export function workFindings({ services, vms }) {
  const { split, expired, unreachable } = vms.data?.counts ?? {};
  const { unavailable } = countsOf(services.data ?? []);
  const finding = (count, noun, [one, several], rest) =>
    count > 0 && { tone: 'bad', title: `${many(count, noun)} ${count === 1 ? one : several}`, advice: '', ...rest };
  const ofVms = (condition) => ({ page: 'VMs', parameters: { condition } });
  return [
    finding(split, 'VM', ['is split', 'are split'], {
      ...ofVms('split'),
      advice: 'Several hosts report that they run the same VM. This can damage its disks.',
    }),
    finding(expired, 'VM', ['has lost its host', 'have lost their hosts'], ofVms('expired')),
    finding(unreachable, 'VM', ['is on an unreachable host', 'are on unreachable hosts'], ofVms('unreachable')),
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

function ofServices(services) {
  const failing = ['unavailable', 'degraded'].flatMap((state) => services.filter((it) => it.state === state));
  const line = ({ name, state, detail, isOutside }) =>
    html`${isOutside ? documentLink(`services/${name}`, name) : html`<a href=${link('services')}>${name}</a>`}
      ${badge(state, SERVICE_TONES[state])}${brief(detail)}`;
  return html`<${Summary} noun="service" counts=${countsOf(services)} tones=${SERVICE_TONES}
    linkTo=${(state) => link('services', { state })} failing=${failing.length} examples=${failing} line=${line} />`;
}

function OfTasks({ counts }) {
  const { data } = useAnswer(`v1/tasks?state=failed&limit=${LINES_MAX}`, { everyMs: TIMED_REFRESH_MS });
  const line = ({ id, queue, error }) =>
    html`${documentLink(`tasks/${id}`, id)}${badge('failed')}${brief(`${queue}: ${error ?? 'no error text'}`)}`;
  return html`<${Summary} noun="task" counts=${counts} tones=${TASK_TONES} failing=${counts.failed} word="failed"
    linkTo=${(state) => link('tasks', { state })} examples=${data?.items ?? []} line=${line} />`;
}

function ofVms({ counts, failing }) {
  const line = (vm) => html`${vmLink(vm)}${vmBadge(vm)}${brief(trouble(vm))}`;
  return html`<${Summary} noun="VM" counts=${counts} tones=${VM_TONES} failing=${total(counts, VM_FAILING)}
    linkTo=${(condition) => link('vms', { condition })} examples=${failing} line=${line} />`;
}

function Summary({ noun, failing, word = 'failing', examples, line, ...bar }) {
  if (!total(bar.counts)) return empty(`No ${noun}s.`);
  return html`<p class="figure ${failing ? 'bad' : ''}">
      <strong>${number(failing)} ${word}</strong> of ${number(total(bar.counts))}
    </p>
    <${Counts} ...${bar} />
    ${failing > 0 && html`<ul class="lines">
      ${examples.slice(0, LINES_MAX).map((example) => html`<li>${line(example)}</li>`)}
    </ul>`}`;
}
