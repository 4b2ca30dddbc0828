// Opens the report of a simulation from a file. Usage: node report.js PROGRAM

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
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
node = 1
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
  await page.keyboard.press('ArrowRight');
  await page.waitForFunction(() => document.querySelector('.slider input').value > 0);
  assert.deepEqual(errors, []);
} finally {
  await browser.close();
  rmSync(dir, { recursive: true });
}
