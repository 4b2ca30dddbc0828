// Gives a node VMs, tasks and a service. Some of each fail.

import { ask } from './fleet.js';

const BATCH = 500;
const HOSTS = 40;
const QUEUES = ['builds', 'mail', 'thumbnails'];
const FAILURE = { error: 'no space left on device', retry: false };
const LEASE_MS = 86_400_000;

/**
 * `running` VMs run, and `vm-2` is split. In the queue `builds`, `failed` tasks have failed. In `mail`, `running` tasks
 * are done. In `thumbnails`, one more than that run. The service `payments` refuses connections.
 */
export async function addWork(node, { vms, tasks, running, failed }) {
  await ask(node, 'PUT', 'services/payments', { check: { tcp: '127.0.0.1:1' }, failures: 1 });
  await ask(node, 'PUT', 'instances/web/web', { port: 80, address: '10.0.0.7' });
  await putAll(node, 'vms', vms, (n) => ({
    id: `vm-${n}`,
    fields: { size: { cpus: 2 << n % 3, memory_mb: 4_096 << n % 3 }, disks: { root: 40_960 } },
  }));
  await putAll(node, 'tasks', tasks, (n) => {
    const [queue, place] = [QUEUES[n % QUEUES.length], Math.floor(n / QUEUES.length)];
    return { id: `${queue}-${place}`, fields: { queue, created_ms: Date.now(), payload: { n } } };
  });
  async function work(id, step, body) {
    const { token } = await ask(node, 'POST', `tasks/${id}/claim`, { worker: 'runner', lease_ms: LEASE_MS });
    await ask(node, 'POST', `tasks/${id}/start`, { token });
    if (step) await ask(node, 'POST', `tasks/${id}/${step}`, { token, ...body });
  }
  for (let n = 0; n < failed; n++) await work(`builds-${n}`, 'fail', FAILURE);
  for (let n = 0; n <= running; n++) await work(`thumbnails-${n}`);
  for (let n = 0; n < running; n++) {
    await work(`mail-${n}`, 'complete', { result: 'sent' });
    await ask(node, 'POST', `vms/vm-${n}/run`, { worker: `host-${n % HOSTS}`, lease_ms: LEASE_MS });
  }
  await ask(node, 'PATCH', 'docs/vms/vm-2', { running_on: ['host-2', 'host-9'] });
}

/** `documentOf` returns the `id` and the `fields` for a number. */
async function putAll(node, collection, count, documentOf) {
  for (let first = 0; first < count; first += BATCH) {
    const put = (_, n) => ({ op: 'put', collection, ...documentOf(first + n) });
    await ask(node, 'POST', 'batch', { writes: Array.from({ length: Math.min(BATCH, count - first) }, put) });
  }
}
