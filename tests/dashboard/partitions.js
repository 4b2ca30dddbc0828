// Reads the conflicts and the reports of two partitions in a row. Usage: node partitions.js PROGRAM [FOLDER]
//
// With a folder, it also saves a picture of each page there.

import assert from 'node:assert/strict';
import { ask, checkAccess, fill, logIn, until, withFleet } from './fleet.js';

const SCHEMA = {
  fields: { owner: { type: 'contested', resolver: 'vote', fallback: ['min'] } },
  rules: [{ name: 'fits the rack', check: '!has(doc.a) || !has(doc.b) || doc.a + doc.b <= 10' }],
};
const LONG = 'the same start '.repeat(10);
/** The only objects that this test writes as values. */
const OWN_VALUES = ['{"port":1}', '{"port":2}'];

await withFleet(3, async ({ nodes, page, proxy, open }) => {
  const [first, second, third] = nodes;
  const row = (text) => page.locator('tbody tr', { hasText: text });
  const places = async () => (await page.locator('tbody td:first-child a').allInnerTexts()).toSorted();

  /** Cuts off node-3, and patches each document on node-1 and then on node-3. `null` deletes the document. */
  async function partition(writes, meanwhile) {
    const observed = async () => (await ask(first, 'GET', 'docs/partitions')).items.length;
    const before = await observed();
    await Promise.all([first, second].map((node) => ask(node, 'POST', 'chaos/block', { peers: [third.node] })));
    for (const node of nodes) await until('the cut', async () => (await ask(node, 'GET', 'cluster')).partitioned);
    for (const [name, [patch]] of Object.entries(writes)) await ask(first, 'PATCH', `docs/${name}`, patch);
    const writtenAt = Date.now();
    await until('the next millisecond', async () => Date.now() > writtenAt);
    for (const [name, [, patch]] of Object.entries(writes)) {
      await ask(third, patch ? 'PATCH' : 'DELETE', `docs/${name}`, patch ?? undefined);
    }
    await meanwhile?.();
    await Promise.all([first, second].map((node) => ask(node, 'DELETE', 'chaos/block')));
    await until('all nodes have reported', async () => (await observed()) >= before + nodes.length);
  }

  /** Waits until the row of a conflict has these texts in its columns `Written`, `Result` and `Why`. */
  async function expectRow(place, ...columns) {
    await row(place).filter({ hasText: columns[2] }).waitFor();
    const cells = (await row(place).locator('td').allInnerTexts()).slice(1);
    columns.forEach((text, index) => assert.match(cells[index].replaceAll('\n', ', '), text, place));
  }

  async function checkPage(name) {
    const shown = await page.locator('main').evaluate((main) =>
      [main.innerText, ...[...main.querySelectorAll('[title]')].map((each) => each.title)].join('\n'));
    const rest = OWN_VALUES.reduce((text, value) => text.replaceAll(value, ''), shown);
    assert.doesNotMatch(rest, /[{}[\]]|":|\b(null|undefined|false)\b|[0-9a-f]{32}|12D3Koo/, `raw data in ${name}`);
    for (const width of [375, 1280]) {
      await page.setViewportSize({ width, height: 720 });
      await checkAccess(page);
      if (process.argv[3]) await page.screenshot({ path: `${process.argv[3]}/${name}-${width}.png`, fullPage: true });
    }
  }

  const { secret } = await fill(nodes);
  await ask(first, 'PUT', 'schemas/dbs', SCHEMA);
  for (const id of ['old', 'voted', 'rack', 'gone', 'long']) await ask(first, 'PUT', `docs/dbs/${id}`, { size: 1 });
  await ask(first, 'PUT', 'docs/dbs/nested', { env: { db: { port: 0 } } });
  await until('node-3 has the documents', () => ask(third, 'GET', 'docs/dbs/nested'));
  await partition({ 'dbs/old': [{ size: 40 }, { size: 80 }], 'dbs/voted': [{ owner: 'ada' }, { owner: 'bob' }] });
  await partition({
    'dbs/old': [{ a: 1 }, { b: 1 }],
    'apps/web': [{ image: 'web:2.1' }, { image: 'web:1.9' }],
    'dbs/rack': [{ a: 6 }, { b: 6 }],
    'dbs/gone': [{ size: 2 }, null],
    'dbs/long': [{ note: `${LONG}east` }, { note: `${LONG}west` }],
    'dbs/nested': [{ env: { db: { port: 1 } } }, { env: { db: { port: 2 } } }],
  });

  async function expectFirst() {
    await expectRow('dbs/old', /^node-3 wrote 80, node-1 wrote 40$/, /^80 from node-3$/, /The later write won/);
    await expectRow('dbs/voted', /node-3 wrote "bob", node-1 wrote "ada"/, /^"ada" from node-1$/,
      /The voters confirmed the choice of the fallback/);
  }
  async function expectSecond() {
    await expectRow('apps/web', /node-3 wrote "web:1.9", node-1 wrote "web:2.1"/, /decided/, /Waits for a person/);
    await expectRow('dbs/rack', /^$/, /Not decided/, /The rule fits the rack is broken/);
    // The history names who deleted, and it arrives a moment after the documents.
    await row('dbs/gone').getByText('deleted the document').waitFor();
    await expectRow('dbs/gone', /^node-3 deleted the document, node-1 wrote 2 to size$/, /The deletion won/,
      /deletion won over a concurrent edit/);
    await expectRow('dbs/long', /west", node-1 wrote .*east"$/, /west" from node-3/, /The later write won/);
    await expectRow('dbs/nested', /node-3 wrote {"port":2}/, /^{"port":2} from node-3$/, /The later write won/);
  }
  await page.goto(proxy.url);
  await logIn(page, secret);
  await page.getByRole('button', { name: 'Log out' }).waitFor();
  await ask(first, 'POST', 'knowledge', { type: 'fact', content: 'The port is 8080', source: 'ada' });
  await ask(first, 'POST', 'knowledge', { type: 'fact', content: 'The port is 9090', source: 'bob' });
  await open('conflicts');
  await expectFirst();
  await expectSecond();
  await expectRow('two statements', /bob wrote “The port is 9090”/, /Both statements/, /Waits for a person/);
  await checkPage('conflicts');

  // The newest partition comes first.
  await page.getByRole('link', { name: 'its report' }).click();
  await page.getByRole('link', { name: 'Open the report' }).first().click();
  await expectSecond();
  const caused = ['apps/web · image', 'dbs/gone', 'dbs/long · note', 'dbs/nested · env.db', 'dbs/rack'];
  assert.deepEqual(await places(), caused);
  await page.getByText('node-3 (without a quorum) changed').waitFor();
  await checkPage('second-report');
  await open('members');
  await page.getByRole('link', { name: 'Open the report' }).nth(1).click();
  await expectFirst();
  assert.deepEqual(await places(), ['dbs/old · size', 'dbs/voted · owner']);
  await checkPage('first-report');

  // A task runs on both sides.
  await ask(third, 'POST', 'tasks/train', { backoff_ms: 0 });
  // The lease must last until the cut, also on a busy host.
  await until('the first claim', () => ask(third, 'POST', 'tasks/train/claim', { worker: 'west', lease_ms: 15_000 }));
  for (const node of [first, second]) {
    await until('its entry', async () => (await ask(node, 'GET', 'tasks/train')).attempts[0].host === 'node-3');
  }
  await partition({}, async () => {
    let token;
    const claim = { worker: 'east', lease_ms: 600_000 };
    await until('the second claim', async () => ({ token } = await ask(first, 'POST', 'tasks/train/claim', claim)));
    await until('the result', () => ask(first, 'POST', 'tasks/train/complete', { token }));
  });
  // A link that flaps can add a newer report.
  let reports, found;
  await until('a report names the task', async () => {
    const { items } = await ask(first, 'GET', 'partitions');
    reports = await Promise.all(items.map(({ id }) => ask(first, 'GET', `partitions/${encodeURIComponent(id)}`)));
    found = reports.find(({ complete, findings }) => complete && findings.ran_twice);
    return found;
  }).catch(async (cause) => {
    const { attempts } = await ask(first, 'GET', 'tasks/train');
    const { items: records } = await ask(first, 'GET', 'docs/partition_findings');
    throw new Error(`no report names the task: ${JSON.stringify({ attempts, records, reports })}`, { cause });
  });
  await open(`partition?${new URLSearchParams({ id: found.id })}`);
  const attempts = /lost west at node-3.*lease lost.*done east at node-1/s;
  await page.getByRole('group', { name: 'Ran twice' }).locator('tbody tr', { hasText: attempts }).waitFor();
  await checkPage('third-report');
  await open('tasks');
  await row('train').getByText('2 of 5').click();
  await row('train').getByText('west at node-3').waitFor();
  await checkAccess(page);
});
