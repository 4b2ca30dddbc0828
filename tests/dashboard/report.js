// Opens the report of a simulation from a file. Usage: node report.js PROGRAM

import assert from 'node:assert/strict';
import { execFileSync, spawnSync } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { checkAccess, launch } from './fleet.js';

const SEED = '18446744073709551615';
/** The crash loses the messages that are on their way to the node. */
const SCENARIO = `version = 1
name = "small"
about = "</script>"
[workload]
until = "2s"
[[fault]]
at = "500ms"
kind = "crash"
node = "node-2"
heal = "1500ms"
`;

const dir = mkdtempSync(`${tmpdir()}/folkmoot-report-`);
const browser = await launch();
try {
  writeFileSync(`${dir}/run.toml`, SCENARIO);
  execFileSync(process.argv[2], ['sim', 'report', `${dir}/run.toml`, '--seed', SEED, '--out', `${dir}/run.html`]);
  const page = await browser.newPage({ viewport: { width: 375, height: 720 } });
  const errors = [];
  page.on('pageerror', (error) => errors.push(error.stack));
  page.on('request', (request) => /^data:|run\.html$/.test(request.url()) || errors.push(`loads ${request.url()}`));
  await page.goto(`file://${dir}/run.html`);
  assert.deepEqual(errors, []);
  await page.getByText('All checks passed').waitFor();
  await checkAccess(page);
  assert.equal(await page.title(), `small, seed ${SEED}`);
  const messages = await page.evaluate(async () => (await import('run.js')).messages);
  assert.ok(messages.some(({ until_us, isLost }) => !until_us && !isLost), 'some messages never arrive');
  assert.deepEqual(messages.filter(({ at_us, until_us }) => until_us - at_us > 500_000), [], 'none outlives the crash');

  const picture = () => page.locator('.lanes').evaluate((canvas) => canvas.toDataURL());
  const before = await picture();
  await page.getByRole('list', { name: 'Legend' }).getByLabel('A client writes').uncheck();
  assert.notEqual(await picture(), before, 'the legend hides the writes');
  const [plain, sent] = [await picture(), page.getByRole('button', { name: / (send|arrive|link|disk) / })];
  assert.equal(await sent.count(), 0, 'the messages are hidden at first');
  await page.getByLabel('Show the messages between the nodes').check();
  await sent.first().waitFor();
  assert.notEqual(await picture(), plain);
  await page.keyboard.press('ArrowRight');
  await page.waitForFunction(() => document.querySelector('.slider input').value > 0);

  const faulty = new URL('../../examples/overbooking/faulty.toml', import.meta.url).pathname;
  const failed = spawnSync(process.argv[2], ['sim', 'report', faulty, '--seed', '1', '--out', `${dir}/run.html`]);
  assert.equal(failed.status, 9);
  await page.reload();
  await page.getByText('a worker is never overbooked` does not hold').first().waitFor();
  await page.getByText('The writes that collided').waitFor();
  await page.getByText('partition node-1 | node-2 node-3, from').waitFor();
  await checkAccess(page);
  const [view, { writes }] = await page.evaluate(async () =>
    [(await import('lanes.js')).view.value, (await import('run.js')).story]);
  assert.equal(view.cursor, writes[0].at_us, 'the page opens at the first write that collided');
  assert.ok(writes.every(({ at_us }) => at_us > view.from && at_us < view.from + view.span));
  for (const width of [375, 800, 1280]) {
    await page.setViewportSize({ width, height: 720 });
    const tooWide = await page.locator('.legend li').evaluateAll((items) =>
      items.filter((item) => item.scrollWidth > item.clientWidth).map((item) => item.textContent));
    assert.deepEqual(tooWide, [], 'no text of the legend reaches into the next one');
  }
  assert.deepEqual(errors, []);
} finally {
  await browser.close();
  rmSync(dir, { recursive: true });
}
