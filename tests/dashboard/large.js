// No task of the browser takes over 100 ms with 100,000 tasks, 1,000 VMs and 200 members.
// Usage: node large.js PROGRAM
//
// The tasks and VMs are in a real node. The members are not real: the test answers `/v1/lag` itself, because 200 nodes
// would take the processors from the browser. Each answer has new numbers in all cells.
// The limit applies to the wall time of a task, which is what a user feels. So run this test on a quiet machine.

import assert from 'node:assert/strict';
import { ask, logIn, until, withFleet } from './fleet.js';
import { addWork } from './workload.js';

const [MEMBERS, TASK_MS_MAX] = [200, 100];
const PAGES = {
  overview: 'and 136 more',
  members: 'host-10',
  'documents?collection=tasks': 'builds-10',
  'documents?collection=tasks&where=payload.n>99990': 'builds-33333',
  'document?name=tasks/mail-7': 'Current version',
  changes: 'vms/vm-2',
  tasks: '100,000',
  'tasks?queue=builds&state=failed': 'no space left',
  vms: 'vm-100',
  'vm?id=vm-2': 'no lease',
  'locks?all=yes': 'of 24 h',
};

await withFleet(1, async ({ nodes: [node], page, proxy, open }) => {
  await addWork(node, { vms: 1_000, tasks: 100_000, running: 100, failed: 100 });
  const { secret } = await ask(node, 'POST', 'tokens', { name: 'operator', role: 'admin' });
  await page.goto(proxy.url);
  await page.getByLabel('Token').waitFor();
  let round = 0;
  await page.route('**/v1/lag?*', (route) => route.fulfill({ json: lag(round++) }));
  const browser = page.context().browser();
  await browser.startTracing(page, { categories: ['disabled-by-default-devtools.timeline'] });
  await logIn(page, secret);
  await page.waitForSelector('.matrix');
  for (const [address, text] of Object.entries(PAGES)) {
    await open(address);
    await page.waitForFunction((text) => document.body.textContent.includes(text), text);
    const last = round + 3;
    await until('the page has shown three more answers', async () => round >= last);
  }
  const events = JSON.parse(await browser.stopTracing()).traceEvents;
  const threads = events.filter(({ args }) => args?.name === 'CrRendererMain').map(({ tid }) => tid);
  const tasks = events.filter(({ name, tid }) => name === 'RunTask' && threads.includes(tid));
  const longest = (time) => tasks.reduce((max, task) => Math.max(max, Math.round((task[time] ?? 0) / 1_000)), 0);
  console.log(`dashboard: longest of ${tasks.length} tasks: ${longest('tdur')} ms of CPU, ${longest('dur')} ms in all`);
  const advice = longest('tdur') <= TASK_MS_MAX ? ' Its CPU time is within the limit: is the machine busy?' : '';
  assert.ok(longest('dur') > 0 && longest('dur') <= TASK_MS_MAX, `A task took ${longest('dur')} ms.${advice}`);
});

function lag(round) {
  const writers = Array.from({ length: 10 }, (_, index) => index);
  const member = (_, row) => ({
    node: `${row}`.padStart(52, 'n'),
    name: `host-${row}`,
    state: { 8: 'unlinked', 9: 'down' }[row % 10] ?? 'alive',
    self: row === 0,
    addresses: [`/ip4/10.0.0.${row}/tcp/7118`],
    version: '0.2.0',
    voter: row < 5,
    last_contact_ms: row * round,
    written: 5_000 + round * 50,
    missing: (row + round) % 70,
    behind: row % 10 === 7,
    lacks: writers.map((column) => (row * column + round) % 7),
    lacks_of_former: 0,
  });
  return { writes: 1e6 + round * 1e4, writers, members: Array.from({ length: MEMBERS }, member) };
}
