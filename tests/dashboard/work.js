// Finds and repairs failing work, as an operator would. Usage: node work.js PROGRAM

import { userInfo } from 'node:os';
import assert from 'node:assert/strict';
import { ask, checkAccess, fill, logIn, until, withFleet } from './fleet.js';
import { addWork } from './workload.js';

await withFleet(3, async ({ nodes, page, proxy, open }) => {
  const [first, second, third] = nodes;
  const see = (text, place = page) => place.getByText(text).first().waitFor();
  const click = (name, place = page) => place.getByRole('button', { name, exact: true }).click();
  const card = (name) => page.locator('.card', { has: page.getByRole('heading', { name, exact: true }) });
  const rows = (name) => page.getByRole('group', { name, exact: true }).locator('tbody tr');
  const row = (table, text) => rows(table).filter({ has: page.getByText(text, { exact: true }) });
  const cells = (rows, column) => rows.locator(`td[data-name="${column}"]`);
  /** Waits until a column has exactly these texts. */
  async function shows(rows, column, wanted) {
    const read = async () => (await cells(rows, column).allInnerTexts()).map((text) => text.trim());
    await until(column, async () => `${await read()}` === `${wanted}`).catch(() => {});
    assert.deepEqual(await read(), wanted);
  }
  async function find(label, text) {
    await page.getByLabel(label, { exact: true }).fill(text);
    await page.keyboard.press('Enter');
  }

  const { secret } = await fill(nodes);
  await addWork(first, { vms: 6, tasks: 30, running: 4, failed: 3 });
  await ask(first, 'POST', 'vms/web/run', { worker: 'node-3', lease_ms: 600_000 });
  const samples = async () => (await ask(first, 'GET', 'trends')).samples;
  await until('the node has samples', async () => (await samples()).at(-2).pending_tasks === 19);

  // The first answer fills the charts: the page gets no second one.
  let answers = 0;
  await page.goto(proxy.url);
  await page.getByLabel('Token').waitFor();
  await page.route('**/v1/trends', (route) => (answers++ ? route.abort() : route.continue()));
  await logIn(page, secret);
  await see('19', card('Pending tasks'));
  const canvas = card('Pending tasks').locator('canvas');
  await until('the line spans the chart', async () => (await canvas.evaluate(drawn)) > 0.5);
  await see('1 VM is split');
  await see('1 service is unavailable');
  await see('connection refused', card('Services'));
  await see('1 failing of 3', card('Services'));
  await see('3 failed of 31', card('Tasks'));
  await see('no space left on device', card('Tasks'));
  await see('1 failing of 7', card('VMs'));
  await checkAccess(page);
  await page.getByRole('link', { name: '1 unavailable' }).click();
  await shows(rows('Services'), 'Service', ['payments']);
  await page.getByRole('link', { name: '3 all' }).click();
  await shows(rows('Instances'), 'Endpoint', ['10.0.0.7:80']);

  // Tasks: counts, filters, and both kinds of retry.
  await open('tasks');
  await shows(rows('Queues'), 'Queue', ['builds', 'mail', 'thumbnails']);
  await shows(rows('Queues'), 'Pending', ['8', '6', '5']);
  await find('Id begins with', 'comp');
  await shows(rows('Tasks'), 'Task', ['compile']);
  await cells(row('Queues', 'builds'), 'Failed').getByRole('link').click();
  await shows(rows('Tasks'), 'Task', ['builds-0', 'builds-1', 'builds-2']);
  await click('Edit to retry');
  await checkAccess(page);
  await click('Retry', row('Tasks', 'builds-1'));
  await see('will run again');
  assert.equal((await ask(first, 'GET', 'tasks/builds-1')).state, 'failed');
  await click('Retry the task');
  await shows(rows('Tasks'), 'Task', ['builds-0', 'builds-2']);
  await click('Retry failed');
  await see('has 2 failed tasks');
  await click('Retry all');
  await see('Retried 2 tasks');
  await shows(rows('Queues'), 'Pending', ['11']);
  await ask(first, 'POST', 'tasks/link', { queue: 'builds', after: ['builds-0'] });
  await cells(row('Queues', 'builds'), 'Blocked').getByRole('link').click();
  await shows(rows('Tasks'), 'Details', ['waits for builds-0 (pending)']);

  // Changes: a token is a system document, so the newest write is not listed.
  await ask(second, 'PUT', 'docs/notes/older', { n: 1 });
  await until('node-3 has the note', () => ask(third, 'GET', 'docs/notes/older'));
  await ask(third, 'PUT', 'docs/notes/newer', { n: 2 });
  const reader = await ask(first, 'POST', 'tokens', { name: 'reader', role: 'read' });
  await open('changes');
  const notes = rows('Changes').filter({ hasText: /notes\/|tokens\/|members\/|workers\/|services\// });
  await shows(notes, 'Document', ['notes/newer', 'notes/older']);
  await shows(notes, 'Author', ['node-3', 'node-2'].map((node) => `${node} (user ${userInfo().username})`));
  const { at } = (await ask(first, 'GET', 'history/notes/newer')).items[0];
  assert.equal(Date.parse(await cells(notes, 'Time').first().innerText()), new Date(at).setMilliseconds(0));
  await ask(first, 'PATCH', 'docs/vms/web', { size: { cpus: 4, memory_mb: 2048 } });
  await see('size.cpus 2 → 4');

  // Locks: the time runs down.
  await ask(first, 'POST', 'locks/backup', { holder: 'cron', lease_ms: 600_000 });
  await open('locks');
  await see(/^9 min \d+ s of 10 min/, row('Locks', 'backup'));
  assert.equal(await row('Locks', 'vms/web').count(), 0);
  await open('locks?all=yes');
  await find('Name', 'web');
  await shows(rows('Locks'), 'Holder', ['node-3']);

  // VMs: only the split one is red. A cut marks the VM of that host.
  await open('vms');
  const isRed = (row) => row.evaluate((element) => {
    const [red, green] = getComputedStyle(element).backgroundColor.match(/\d+/g).map(Number);
    return red > green;
  });
  assert.deepEqual([await isRed(row('VMs', 'vm-2')), await isRed(row('VMs', 'web'))], [true, false]);
  await shows(row('VMs', 'web'), 'State', ['running']);
  await Promise.all([first, second].map((node) => ask(node, 'POST', 'chaos/block', { peers: [third.node] })));
  await shows(rows('Failing VMs'), 'State', ['split', 'host unreachable']);
  await checkAccess(page);
  await find('VM or host', 'node-3');
  await shows(rows('VMs'), 'VM', ['web']);
  await page.getByRole('link', { name: '1 split' }).click();
  await shows(rows('VMs'), 'VM', ['vm-2']);
  await page.getByRole('link', { name: 'vm-2' }).click();
  await see('host-2 and host-9 report that they run it');
  await shows(rows('Hosts'), 'Lease', ['held', 'no lease']);
  await see('host-9', rows('Changes').first());
  await checkAccess(page);

  await open('members');
  const { version, members } = await ask(first, 'GET', 'cluster');
  const port = members.find(({ name }) => name === 'node-3').addresses[0].split('/')[4];
  await shows(row('Members', 'node-3'), 'Address', [`127.0.0.1:${port}`]);
  await shows(rows('Members'), 'Version', [version, version, version]);
  await shows(row('Members', 'node-2'), 'Voter', ['voter']);
  await shows(row('Members', 'node-2'), 'Region', ['none']);
  await see('now', cells(row('Members', 'node-2'), 'Last contact'));
  await see(/^([4-9]|\d\d) s ago|min ago/, cells(row('Members', 'node-3'), 'Last contact'));

  await row('Members', 'node-3').getByRole('link').click();
  await see('node-3 is unreachable', rows('Timeline'));
  await page.locator('dd').getByRole('link', { name: 'web' }).waitFor();
  await checkAccess(page);

  const isFiring = async () => (await ask(first, 'GET', 'cluster')).alerts.some(({ kind }) => kind === 'vm_split');
  await until('the split has its alert', isFiring);
  await open('alerts');
  const { advice } = (await ask(first, 'GET', 'alerts')).alerts.find(({ kind }) => kind === 'vm_split');
  await see(`What to do: ${advice.replaceAll('`', '')}`, row('Alerts', 'vm_split'));

  // The mark ends with its cause.
  await Promise.all([first, second].map((node) => ask(node, 'DELETE', 'chaos/block')));
  await open('vms');
  await shows(rows('Failing VMs'), 'VM', ['vm-2']);

  // A reader sees a failed task, but gets no way to retry it.
  const { token } = await ask(first, 'POST', 'tasks/compile/claim', { worker: 'runner', lease_ms: 60_000 });
  await ask(first, 'POST', 'tasks/compile/fail', { token, error: 'syntax error', retry: false });
  await open('tasks?state=failed');
  await click('Log out');
  await logIn(page, reader.secret);
  await see('read-only');
  await page.keyboard.press('e');
  await shows(row('Queues', 'builds'), 'Failed', ['1']);
  await see('error: syntax error');
  assert.deepEqual(await page.getByRole('button').allInnerTexts(), ['Log out', 'Find']);

  // The overview also counts a service whose instances are not on the first page of their list.
  for (let n = 0; n < 1_000; n += 20) {
    const register = (_, more) => ask(first, 'PUT', `instances/a-large/large-${n + more}`, { port: 1 + n + more });
    await Promise.all(Array.from({ length: 20 }, register));
  }
  await ask(first, 'PUT', 'instances/z-last/last', { port: 80 });
  await open('overview');
  await see(/failing of 5$/, card('Services'));
});

/** The share of a canvas's columns that have a green pixel. The grid and the labels are grey. */
function drawn(canvas) {
  const { data, width } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
  const columns = new Set();
  for (let at = 0; at < data.length; at += 4) {
    if (data[at + 3] > 128 && data[at + 1] > data[at] + 40) columns.add((at / 4) % width);
  }
  return columns.size / width;
}
