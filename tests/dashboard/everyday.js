// Does the everyday jobs of an operator, and of a user with a limited token. Usage: node everyday.js PROGRAM

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { ask, checkAccess, logIn, until, withFleet } from './fleet.js';

const LEASE_MS = 3_600_000;
const CAUSE = 'KeyError: the model has no layer 7';
/** It is longer than what an attempt keeps. */
const TRACE = [
  'Traceback (most recent call last):',
  ...Array.from({ length: 30 }, (_, n) => `  File "/srv/train/layers.py", line ${n}, in forward\n    return step(x)`),
  CAUSE,
].join('\n');
/** The browser and the commands are in this zone. The node is not. */
const ZONE = 'Pacific/Chatham';

await withFleet(1, async ({ nodes: [node], page, proxy, open }) => {
  const env = { ...process.env, TZ: ZONE };
  const run = (...words) => execFileSync(process.argv[2], [...words, '--api', node.api], { encoding: 'utf8', env });
  const see = (text, place = page) => place.getByText(text).first().waitFor();
  const click = (name) => page.getByRole('button', { name, exact: true }).click();
  const card = (name) => page.locator('.card', { has: page.getByRole('heading', { name, exact: true }) });
  const rows = (name) => page.getByRole('group', { name, exact: true }).locator('tbody tr');
  const claim = (id, worker) => ask(node, 'POST', `tasks/${id}/claim`, { worker, lease_ms: LEASE_MS });
  const newToken = async (grant) => (await ask(node, 'POST', 'tokens', { name: 'ada', ...grant })).secret;
  const putAll = (collection, ids) =>
    ask(node, 'POST', 'batch', { writes: ids.map((id) => ({ op: 'put', collection, id, fields: { n: 1 } })) });

  async function aTaskShowsItsAttemptsAndItsStackTrace() {
    await ask(node, 'POST', 'tasks/train', { queue: 'models', max_attempts: 2, backoff_ms: 0 });
    for (const worker of ['ash', 'oak']) {
      await ask(node, 'POST', 'tasks/train/fail', { token: (await claim('train', worker)).token, error: TRACE });
    }
    await open('overview');
    await see(CAUSE, card('Tasks'));
    await open('tasks?state=failed');
    await see(CAUSE, rows('Tasks').locator('td[data-name="Details"]'));
    assert.ok(run('task', 'ls').includes(CAUSE));
    await rows('Tasks').getByRole('link', { name: 'train' }).click();
    assert.equal(await card('Last error').locator('pre').innerText(), TRACE);
    const attempts = card('Attempts').getByRole('listitem');
    assert.deepEqual((await attempts.allInnerTexts()).map((text) => text.match(/failed\s+(\w+)/)[1]), ['ash', 'oak']);
    await attempts.first().locator('summary').click();
    const lines = (await attempts.first().locator('pre').innerText()).split('\n');
    assert.deepEqual([lines[0], lines.at(-1)], [TRACE.split('\n')[0], CAUSE]);
    await checkAccess(page);
    await open('document?name=tasks/train');
    await see('Attempt 2', card('Attempts'));
  }

  async function aWorkerShowsWhatIsFree() {
    await ask(node, 'PUT', 'workers/rig', { capacity: { cpus: 16, gpus: 2, memory_mb: 4_096 } });
    await ask(node, 'POST', 'vms/web', { cpus: 4, memory_mb: 1_024 });
    await ask(node, 'POST', 'vms/web/run', { worker: 'rig', lease_ms: LEASE_MS });
    await ask(node, 'POST', 'tasks/render', { needs: { cpus: 1, gpus: 2 } });
    await claim('render', 'rig');
    await open('workers');
    const free = /cpus 11 of 16\s*gpus 0 of 2\s*memory_mb 3,072 of 4,096/;
    await see(free, rows('Workers'));
    await page.getByRole('link', { name: 'rig' }).click();
    await see(free, page.locator('dl'));
    assert.match(run('worker', 'ls'), /cpus=11 gpus=0 memory_mb=3072/);
  }

  async function backReturnsToTheSamePlace() {
    await putAll('notes', Array.from({ length: 1_000 }, (_, n) => `n${1_000 + n}`));
    await open('documents?collection=notes');
    for (const id of ['n1050', 'n1100']) await click('Next').then(() => see(id));
    const row = page.getByRole('link', { name: 'n1140' });
    await row.click();
    await see('Current version');
    await page.goBack();
    await see('Page 3');
    await until('the row is in view', () => row.evaluate((it) => it.getBoundingClientRect().bottom <= innerHeight));
    await page.reload();
    await click('Previous');
    await see('n1050');

    // The browser has the whole of this list.
    for (let n = 10; n < 20; n++) await ask(node, 'POST', `tasks/t${n}`, { queue: `q${n}` });
    await open('tasks');
    const queues = card('Queues');
    await queues.getByRole('button', { name: 'Next' }).click();
    await queues.getByRole('link', { name: 'q19' }).click();
    await see('All queues');
    await page.goBack();
    await see('Page 2', queues);
  }

  async function sinceTakesTheTimesOfTheCommands() {
    await putAll('apps', ['early']);
    const { at } = (await ask(node, 'GET', 'history/apps/early')).items[0];
    const between = Math.ceil(Date.parse(at) / 1e3) * 1e3 + 1e3;
    await until('the next second', async () => Date.now() > between);
    await putAll('apps', ['late']);
    const local = new Date(between).toLocaleString('sv', { timeZone: ZONE });
    const times = { '2h': 2, '2h ago': 2, '-90m': 2, yesterday: 2, 'yesterday 0:00': 2, [local]: 1, [between]: 1 };
    await open('changes?documents=apps/');
    for (const [since, count] of Object.entries(times)) {
      const answer = page.waitForResponse((it) => new URL(it.url()).searchParams.get('from') === since);
      await page.getByLabel('Since').fill(since);
      await click('Show');
      assert.equal((await (await answer).json()).items?.length, count, since);
      await rows('Changes').nth(count - 1).waitFor();
      assert.equal(run('history', 'diff', 'apps/', '--from', since, '--json').match(/apps\/\w+/g).length, count, since);
    }
    await open('changes?from=teatime');
    await see(/teatime is not a time.*yesterday 14:03/);

    await open('timeline?from=2h+ago');
    await see('tokens/ada', rows('Timeline'));
    await open('timeline?to=yesterday');
    await see('No record matches');
  }

  async function errorsWrap() {
    const long = `${'/very/long/path'.repeat(40)} is missing. ${'Check the disk. '.repeat(20)}`;
    const fitsItsBox = (element) => {
      const box = (element.closest('.scroll') ?? document.body).getBoundingClientRect();
      return element.scrollWidth <= element.clientWidth && element.getBoundingClientRect().right <= box.right;
    };
    await ask(node, 'POST', 'tasks/copy', { queue: 'files' });
    const { token } = await claim('copy', 'ash');
    await ask(node, 'POST', 'tasks/copy/fail', { token, error: long, retry: false });
    await open('overview');
    assert.ok(await card('Tasks').getByText('/very/long').evaluate(fitsItsBox), 'the error on the overview');

    await open('tasks?queue=files');
    await click('Edit to retry');
    await page.route('**/v1/tasks/copy', (route) => route.fulfill({ status: 503, json: { detail: long } }));
    await click('Retry');
    assert.ok(await page.getByRole('alert').evaluate(fitsItsBox), 'the error of a button in a table');
    await checkAccess(page);
    await page.unroute('**/v1/tasks/copy');
  }

  async function aLimitedTokenGetsOnlyPagesThatWork() {
    await putAll('flags', ['beta', 'eu-1', 'us-1']);
    const refused = [];
    page.on('response', (answer) => answer.status() === 403 && refused.push(answer.url()));
    page.on('websocket', (socket) => socket.on('framereceived', ({ payload }) => {
      if (JSON.parse(payload).problem?.status === 403) refused.push(payload);
    }));
    const always = ['Conflicts', 'Changes', 'Documents'];
    for (const [grant, landing, pages] of [
      [{ role: 'read', collections: ['notes'] }, 'n1000', [...always, 'Locks']],
      [{ role: 'write', collections: ['flags/beta', 'flags/eu-*'] }, 'eu-1', [...always, 'Locks']],
      [{ role: 'read', collections: ['flags/beta'] }, 'flags/beta', [...always, 'Locks']],
      [{ role: 'read', collections: ['workers', 'tasks', 'services'] }, 'rig',
        [...always, 'Workers', 'Tasks', 'Locks', 'Services']],
    ]) {
      await page.context().clearCookies();
      await page.goto(proxy.url);
      await logIn(page, await newToken(grant));
      await page.getByRole('link', { name: landing, exact: true }).waitFor();
      assert.deepEqual(await page.locator('nav a').allInnerTexts(), pages);
      const details = pages.includes('Workers') ? ['worker?id=rig', 'task?id=train'] : [];
      for (const address of ['overview', ...pages.map((title) => title.toLowerCase()), ...details, 'members']) {
        await open(address);
        assert.deepEqual([refused, await page.getByRole('alert').allInnerTexts()], [[], []], address);
      }
      await see(`Your token is limited to ${grant.collections[0]}`);
    }
  }

  async function aFailedLogoutSaysSo() {
    proxy.close();
    await click('Log out');
    await see('you are still logged in');
    proxy.reopen();
    await click('Log out');
    await see('Log in to Folkmoot');
  }

  const browser = await page.context().newCDPSession(page);
  await browser.send('Emulation.setTimezoneOverride', { timezoneId: ZONE });
  await page.goto(proxy.url);
  await logIn(page, await newToken({ role: 'admin' }));
  await see(/Health \d+ of 100/);

  await aTaskShowsItsAttemptsAndItsStackTrace();
  await aWorkerShowsWhatIsFree();
  await backReturnsToTheSamePlace();
  await sinceTakesTheTimesOfTheCommands();
  await errorsWrap();
  await aLimitedTokenGetsOnlyPagesThatWork();
  await aFailedLogoutSaysSo();
});
