// The dashboard and the commands call failing work failing, and say only what their node can know.
// Usage: node states.js PROGRAM

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { ask, checkAccess, fill, logIn, until, withFleet } from './fleet.js';

const LEASE_MS = 3_600_000;
const NOTES = 200;

await withFleet(3, async ({ nodes, page, proxy, open }) => {
  const [first, second, third] = nodes;
  const run = (...words) =>
    execFileSync(process.argv[2], [...words, '--api', first.api], { encoding: 'utf8', stdio: 'pipe' });
  const see = (text, place = page) => place.getByText(text).first().waitFor();
  const card = (name) => page.locator('.card', { has: page.getByRole('heading', { name, exact: true }) });
  const rows = (name) => page.getByRole('group', { name, exact: true }).locator('tbody tr');
  const isFiring = async (kind, subject) =>
    (await ask(first, 'GET', 'cluster')).alerts.some((alert) => alert.kind === kind && alert.subject === subject);
  async function supervise(id) {
    const { token } = await ask(first, 'POST', `vms/${id}/run`, { worker: id, lease_ms: LEASE_MS, supervisor: true });
    return (crash) => ask(first, 'DELETE', `vms/${id}/run`, { worker: id, token, supervisor: true, crash });
  }

  async function aFailingVmIsCounted() {
    await until('vm_down fires', () => isFiring('vm_down', 'ended'));
    await open('overview');
    await see('4 failing of 5', card('VMs'));
    for (const finding of ['1 VM is out of control', '1 VM keeps crashing', '2 VMs are down']) await see(finding);
    await checkAccess(page);
    await page.getByRole('link', { name: '2 down' }).click();
    await rows('VMs').filter({ hasText: 'frozen' }).waitFor();
    assert.deepEqual(await rows('VMs').locator('td:first-child').allInnerTexts(), ['ended', 'frozen']);
    await rows('VMs').getByRole('link', { name: 'ended', exact: true }).click();
    await see('It should run, but no worker has it');
    await see('folkmoot vm stop ended');
    // Nobody has ever started this one.
    await open('vms?condition=stopped');
    assert.deepEqual(await rows('VMs').locator('td:first-child').allInnerTexts(), ['web']);
    assert.deepEqual(run('vm', 'ls').match(/^\w+(?=.*DOWN)/gm), ['ended', 'frozen']);
  }

  async function aServiceSaysHowLongItHasFailed() {
    // So many checks take at least 4 s, and each of them writes a new report.
    await until('50 failures', async () => (await ask(first, 'GET', 'services/payments')).failures > 50);
    await open('services');
    const shown = await rows('Services').filter({ hasText: 'payments' }).innerText();
    for (const text of [shown, run('service', 'ls'), run('service', 'show', 'payments')]) {
      assert.match(text.replaceAll(/\s+/g, ' '), /on node-1, failing for (([4-9]|\d\d+) s|\d+ min)/);
    }
  }

  async function aServiceWithOnlyAnAlertIsCounted() {
    await until('the invalid service has its alert', () => isFiring('service_unavailable', 'garbled'));
    await open('overview');
    await see('2 failing of 3', card('Services'));
    await page.getByRole('link', { name: '2 unavailable' }).click();
    await see('its definition is invalid', rows('Services'));
  }

  async function theCutOffSideCountsOnlyWhatItKnows() {
    // This node gets writes of node-2 that node-3 lacks. Once it is cut off, node-3 gets them too.
    await ask(third, 'POST', 'chaos/block', { peers: [first.node, second.node] });
    const note = (_, n) => ({ op: 'put', collection: 'notes', id: `${n}`, fields: { n } });
    await ask(second, 'POST', 'batch', { writes: Array.from({ length: NOTES }, note) });
    await open('overview');
    const cell = (member, column) => page.locator('.matrix tbody tr', { hasText: member }).locator('td').nth(column);
    await until('node-3 lacks the notes', async () => Number(await cell('node-3', 1).innerText()) >= NOTES);
    await ask(first, 'POST', 'chaos/block', { peers: [second.node, third.node] });
    await ask(third, 'DELETE', 'chaos/block');
    await until('node-3 has the notes', () => ask(third, 'GET', `docs/notes/${NOTES - 1}`));
    await ask(first, 'PUT', 'docs/notes/here', { n: 1 });

    await see('node-2 and node-3 are unreachable');
    assert.deepEqual([await cell('node-3', 1).innerText(), await cell('node-2', 2).innerText()], ['?', '?']);
    await cell('node-3', 0).and(page.locator('.bad')).waitFor();
    const { members, writers } = JSON.parse(run('top', '--json')).lag;
    const { lacks, missing } = members.find(({ name }) => name === 'node-3');
    assert.equal(missing, lacks[writers.findIndex((index) => members[index].self)]);
  }

  async function aSilentHostShowsNoLoad() {
    await open('workers');
    const load = (host) => rows('Workers').filter({ hasText: host }).locator('td[data-name="CPU load"]').innerText();
    await until('only this host has a load', async () => /%/.test(await load('node-1')) && !(await load('node-3')));
  }

  async function aSavedReportIsShownAsProvisional() {
    run('task', 'fail', 'compile', '--token', `${claim.token}`, '--error', 'first line\nthe cause');
    // The node hands out offline tasks only when the voters have been away for a while.
    await until('ada has the task', async () => run('task', 'claim', 'survey', '--worker', 'ada', '--lease', '1h'));
    run('task', 'complete', 'survey', '--token', '0', '--result', '{"trees":12}');
    await open('tasks');
    await see('error: first line … the cause', rows('Tasks').filter({ hasText: 'provisional' }));
    await page.getByRole('link', { name: 'survey' }).click();
    await see('may then prefer an attempt of the other side');
    await see('"trees": 12', card('Result'));
    assert.match(await card('Attempts').innerText(), /done\s+ada at node-1.*provisional\s+offline/);
    await checkAccess(page);
  }

  const { secret } = await fill(nodes);
  const check = { tcp: '127.0.0.1:1' };
  await ask(first, 'PUT', 'services/payments', { check, interval_ms: 100 });
  await ask(first, 'PUT', 'docs/services/garbled', { health_check: { check: 'none' } });
  for (const id of ['ended', 'frozen', 'crasher', 'wild']) {
    await ask(first, 'POST', `vms/${id}`, { cpus: 1, memory_mb: 1 });
  }
  await (await supervise('ended'))();
  for (let n = 0; n < 2; n++) await (await supervise('crasher'))('exited with the code 1');
  for (const [id, report] of Object.entries({ frozen: { paused: true }, wild: { stray: 'unkillable' } })) {
    await supervise(id);
    await ask(first, 'POST', `vms/${id}/heartbeat`, { worker: id, host: id, ...report });
  }
  await ask(first, 'POST', 'tasks/survey', { queue: 'field', offline: true });
  const claim = await ask(first, 'POST', 'tasks/compile/claim', { worker: 'runner', lease_ms: LEASE_MS });
  await page.goto(proxy.url);
  await logIn(page, secret);
  await see(/Health \d+ of 100/);

  await aServiceSaysHowLongItHasFailed();
  await aServiceWithOnlyAnAlertIsCounted();
  await aFailingVmIsCounted();
  await theCutOffSideCountsOnlyWhatItKnows();
  await aSilentHostShowsNoLoad();
  await aSavedReportIsShownAsProvisional();
});
