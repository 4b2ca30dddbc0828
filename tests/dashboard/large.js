// No task of the browser takes over 100 ms with 100,000 documents and 200 members. Usage: node large.js PROGRAM
//
// The documents are in a real node. The members are not real: the test answers `/v1/lag` itself, because 200 nodes
// would take the processors from the browser. Each answer has new numbers in all cells.
// The limit applies to the wall time of a task, which is what a user feels. So run this test on a quiet machine.

import assert from 'node:assert/strict';
import { ask, logIn, until, withFleet } from './fleet.js';

const [DOCUMENTS, BATCH, MEMBERS, TASK_MS_MAX] = [100_000, 1_000, 200, 100];
const PAGES = {
  overview: 'and 136 more',
  members: 'host-10',
  'documents?collection=items': 'item-10',
  'documents?collection=items&where=n>99990': 'item-99999',
  'document?name=items/item-7': 'Current version',
  changes: 'items/item-10',
};

await withFleet(1, async ({ nodes: [node], page, proxy, open }) => {
  for (let first = 0; first < DOCUMENTS; first += BATCH) {
    const put = (_, n) => ({ op: 'put', collection: 'items', id: `item-${first + n}`, fields: { n: first + n } });
    await ask(node, 'POST', 'batch', { writes: Array.from({ length: BATCH }, put) });
  }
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
    written: 5_000 + round * 50,
    missing: (row + round) % 70,
    behind: row % 10 === 7,
    lacks: writers.map((column) => (row * column + round) % 7),
    lacks_of_former: 0,
  });
  return { writes: 1e6 + round * 1e4, writers, members: Array.from({ length: MEMBERS }, member) };
}
