// Uses the dashboard as an operator would, during and after a partition. Usage: node operator.js PROGRAM [--timed]

import assert from 'node:assert/strict';
import { ask, checkAccess, fill, logIn, until, withFleet } from './fleet.js';

/** Only `--timed` checks this time, because it needs an idle machine. */
const MAP_WITHIN_MS = process.argv.includes('--timed') ? 2_000 : Infinity;
/** More than a node writes by itself during this test. */
const NOTES = 300;
const HOSTILE = '<img src=x onerror=alert(1)>';
/** Each page, and a text that it must show. */
const PAGES = {
  members: 'node-3',
  changes: 'apps/late',
  'documents?collection=apps&where=replicas>2': HOSTILE,
  workers: 'node-2',
  tasks: 'builds',
  vms: '2 GiB',
  'worker?id=node-1': 'Measured, not a limit',
  'vm?id=web': 'No host runs this VM',
  locks: 'deployer',
  services: /passed on node-1, unchanged for /,
  checkpoints: 'full',
  timeline: 'node-2 joined',
};

await withFleet(3, async ({ nodes, page, proxy, open }) => {
  const [first, second, third] = nodes;
  const see = (text) => page.getByText(text).first().waitFor();
  const click = (name) => page.getByRole('button', { name, exact: true }).click();
  const edit = page.getByRole('button', { name: 'Edit', exact: true });
  const field = async (node, name) => (await ask(node, 'GET', 'docs/apps/web')).fields[name];

  const { secret } = await fill(nodes, HOSTILE);
  assert.match((await page.goto(proxy.url)).headers()['content-security-policy'], /script-src 'self';/);
  await logIn(page, 'wrong');
  await page.getByRole('alert').waitFor();
  await checkAccess(page);
  // While an answer is missing, the page does not say that the fleet is whole.
  await page.route('**/v1/voters', (route) => route.abort());
  await logIn(page, secret);
  await see(/Health \d+ of 100/);
  await see('Checking the fleet');
  await page.unroute('**/v1/voters');
  await see('The fleet is whole');

  // The filter of a link runs only after a click. A foreign page can also cause a reload.
  const filters = [];
  page.on('request', (request) => /v1\/docs.*where=/.test(request.url()) && filters.push(request));
  await page.goto(`${proxy.url}#/documents?collection=apps&where=replicas>2`);
  await see('Press Find to run this filter');
  await page.reload();
  await see('Press Find to run this filter');
  assert.equal(filters.length, 0);
  await click('Find');
  await see(HOSTILE);
  assert.notEqual(filters.length, 0);
  await open('overview');

  // The map shows a partition, and the matrix shows who lacks the writes of whom.
  const cutAt = Date.now();
  await Promise.all([first, second].map((node) => ask(node, 'POST', 'chaos/block', { peers: [third.node] })));
  await page.waitForFunction(() => document.querySelector('.side.far')?.textContent.includes('node-3'));
  const tookMs = Date.now() - cutAt;
  assert.ok(tookMs < MAP_WITHIN_MS, `the map changed after ${tookMs} ms`);
  await ask(first, 'PATCH', 'docs/apps/web', { image: 'web:2.1' });
  await ask(third, 'PATCH', 'docs/apps/web', { image: 'web:1.9' });
  await ask(first, 'PUT', 'docs/flags/beta', { side: 'east' });
  const note = (_, n) => ({ op: 'put', collection: 'notes', id: `${n}`, fields: { n } });
  await ask(second, 'POST', 'batch', { writes: Array.from({ length: NOTES }, note) });
  const lacks = async (member, writer) => {
    const cell = page.locator(`td[title^="${member} lacks"][title$="of ${writer}"]`);
    return Number(await cell.textContent());
  };
  await until('node-3 lacks the writes of node-2', async () => (await lacks('node-3', 'node-2')) >= NOTES);
  assert.ok((await lacks('node-3', 'node-1')) < NOTES && (await lacks('node-1', 'node-2')) < NOTES);
  await see('node-3 is unreachable');
  await page.locator('.side.far .chip', { hasText: 'unreachable' }).waitFor();
  await checkAccess(page);
  await ask(third, 'PUT', 'docs/flags/beta', { side: 'west' });
  await open('alerts');
  await see('voter node-3 is unreachable');
  await checkAccess(page);

  // The conflict appears without a reload. Only the confirmation writes.
  await open('conflicts');
  await Promise.all([first, second].map((node) => ask(node, 'DELETE', 'chaos/block')));
  await see('apps/web · image');
  await checkAccess(page);
  await open('overview');
  await see('1 conflict was resolved by a rule');
  await checkAccess(page);
  await page.getByRole('link', { name: 'Review it' }).click();
  await see('Resolved by a rule');
  await page.getByText('flags/beta · side').click();
  await see('The later write won');
  await see(/\d\d:\d\d:\d\d\.\d{3}/);
  await open('conflicts');
  await edit.waitFor({ state: 'detached' });
  // On a read-only page, this key does nothing.
  await page.keyboard.press('e');
  await page.getByText('apps/web · image').click();
  await see('node-3 wrote');
  await edit.waitFor();
  assert.equal(await page.getByRole('button', { name: /^Keep/ }).count(), 0, 'pages are read-only at first');
  await click('Edit to keep a value');
  await page.keyboard.press('e');
  await see('Edit to keep a value');
  await page.keyboard.press('e');
  await checkAccess(page);
  await click('Keep the value of node-1');
  await see('Readers will see');
  await checkAccess(page);
  assert.equal((await ask(first, 'GET', 'docs/apps/web')).siblings.image.length, 2);
  await click('Resolve');
  await see('Resolved.');
  await until('node-3 has the decision', async () => (await field(third, 'image')) === 'web:2.1');

  // A person's text replaces two statements that contradict each other.
  const state = (port) => ask(first, 'POST', 'knowledge', { type: 'fact', content: `The port is ${port}` });
  await state(8080);
  await state(9090);
  await open('conflicts');
  await page.getByRole('link', { name: /· contradiction/ }).click();
  await see('The port is 8080');
  await page.getByLabel('Your own text').fill('The port is 7070');
  await checkAccess(page);
  await click('Replace both with this text');
  await click('Resolve');
  await see('Resolved. Readers see one new statement: The port is 7070');

  // The slider restores the first version.
  await page.emulateMedia({ colorScheme: 'dark' });
  await open('document?name=apps/web');
  await page.getByRole('slider').press('Home');
  await see('web:1.0');
  await checkAccess(page);
  await click('Restore this version');
  await see('Nothing is written yet');
  assert.equal(await field(first, 'image'), 'web:2.1');
  // A write during the preview changes what the restore would do. So the first confirmation writes nothing.
  await ask(first, 'PATCH', 'docs/apps/web', { replicas: 5 });
  await click('Restore');
  await see('The data has changed');
  assert.match(await page.getByRole('dialog').textContent(), /replicas 5 → 3/);
  assert.deepEqual([await field(first, 'image'), await field(first, 'replicas')], ['web:2.1', 5]);
  await click('Restore');
  await see('Restored.');
  await until('node-3 has the old version', async () => (await field(third, 'image')) === 'web:1.0');

  // A table does not poll. The WebSocket tells it about a write on another node.
  let reads = 0;
  page.on('response', (response) => (reads += response.url().includes('v1/docs/apps?')));
  await open('documents?collection=apps');
  await until('the subscription has begun', async () => reads === 2);
  await ask(third, 'PUT', 'docs/apps/late', { image: 'late:1' });
  await see('late:1');
  assert.equal(reads, 3);

  await page.setViewportSize({ width: 375, height: 720 });
  for (const [address, text] of Object.entries(PAGES)) {
    await open(address);
    await see(text);
    assert.equal(await edit.count(), address === 'tasks' ? 1 : 0, `Edit on ${address}`);
    await checkAccess(page);
  }

  // No worker claims this task, so on a slow host it would raise an alert.
  await ask(first, 'POST', 'tasks/compile/cancel');

  // The page says when its data is old, and recovers by itself.
  await page.keyboard.press(']');
  await see('Missing writes');
  await page.keyboard.press('2');
  await see('Past partitions');
  await page.keyboard.press('1');
  await see('The fleet is whole');
  proxy.close();
  await see('This data is old');
  await see('The state of the fleet is unknown');
  proxy.reopen();
  await see('The fleet is whole');
  await click('Log out');

  // A limited token lands on its documents. A revoked token leads to the login page.
  const reader = await ask(first, 'POST', 'tokens', { name: 'reader', role: 'read', collections: ['apps'] });
  await logIn(page, reader.secret);
  await see('web:1.0');
  await ask(first, 'DELETE', `tokens/${reader.id}`);
  await see('is not valid here');
  await page.reload();
  await see('Log in to Folkmoot');
  console.log(`dashboard: the map showed the partition after ${tookMs} ms`);
});
