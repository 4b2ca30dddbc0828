// One worker: what is free of its capacity, the measured hardware, its VMs and its tasks.

import { BUSY, TIMED_REFRESH_MS, useAnswer } from '../api.js';
import { hasCollection } from '../live.js';
import { link, withQuery } from '../route.js';
import { taskLink } from '../parts/attempts.js';
import { PagedTable } from '../parts/listing.js';
import { bytes, pairs } from '../parts/text.js';
import { badge, Card, html, shown } from '../parts/view.js';
import { hostsOf, sizeOf, vmBadge, vmLink } from './vms.js';
import { freeOf } from './workers.js';

const VMS_MAX = 1000;
const VM_COLUMNS = { VM: vmLink, State: vmBadge, Size: sizeOf };
const TASK_COLUMNS = { Task: taskLink };

export function Worker({ id = '' }) {
  const name = `workers/${id}`;
  const worker = useAnswer(`v1/workers/${encodeURIComponent(id)}`, { watch: name, everyMs: TIMED_REFRESH_MS });
  const vmPath = hasCollection('vms') && withQuery('v1/vms', { search: id, limit: VMS_MAX });
  const vms = useAnswer(vmPath, { watch: 'vms/', ...BUSY });
  return shown(worker, (worker) => html`
    <${Card} title=${[id, ' ', badge(worker.state)]} more=${[link('document', { name }), 'Document']}>
      ${facts(worker)}
    <//>
    <div class="siblings">
      ${vmPath && html`<${Card} title="VMs">
        ${shown(vms, ({ items }) => html`<${PagedTable} label="VMs" columns=${VM_COLUMNS}
          rows=${items.filter((vm) => hostsOf(vm).includes(id))} none="No VM runs on this worker." />`)}
      <//>`}
      <${Card} title="Tasks">
        <${PagedTable} label="Tasks" columns=${TASK_COLUMNS} rows=${worker.running_tasks}
          none="This worker has no task." />
        <p>${attempts(worker)}</p>
      <//>
    </div>`);
}

function attempts({ tasks_started: started, tasks_finished: finished, tasks_failed: failed, tasks_lost: lost }) {
  return `Attempts: ${started} started, ${finished} finished, of which ${failed} failed, and ${lost} lost. ` +
    'An attempt counts until its queue deletes the task.';
}

function facts({ figures = {}, labels, ...worker }) {
  const all = {
    'Free capacity': freeOf(worker),
    'Measured, not a limit': figures.cpu_count && `${figures.cpu_count} CPUs, ${bytes(figures.memory_total_bytes)}`,
    Labels: pairs(labels),
  };
  return html`<dl>${Object.entries(all).map(([term, value]) => value && html`<dt>${term}</dt><dd>${value}</dd>`)}</dl>`;
}
