// Firefox shows integers above 2^53 exactly, and the writes of the dashboard keep them. Usage: node firefox.js PROGRAM
//
// Playwright can drive only its own build of Firefox, so this test uses Puppeteer.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import puppeteer from 'puppeteer-core';
import { ask, startCluster, until, WAIT_MS } from './fleet.js';

/** As doubles, all three are the same number. */
const [OLD, WEST, EAST] = ['18446744073709551613', '18446744073709551614', '18446744073709551615'];
const NEGATIVE = '-9007199254740993';
const SERIALS = Array.from({ length: 300 }, (_, n) => String(2n ** 60n + BigInt(n)));

const fieldsOf = (serial) => `{"serial":${serial},"serials":[${SERIALS.toSpliced(200, 0, serial)}]}`;

/** `ask` would round the numbers, so these two functions send and return plain text. */
async function write(node, method, body) {
  const headers = { 'content-type': 'application/json' };
  assert.ok((await fetch(`${node.api}/v1/docs/disks/a`, { method, headers, body })).ok);
}
const stored = async (node) => (await fetch(`${node.api}/v1/docs/disks/a`)).text();

const cluster = startCluster(2);
let browser;
try {
  browser = await puppeteer.launch({
    browser: 'firefox',
    executablePath: execFileSync('sh', ['-c', 'command -v firefox-esr'], { encoding: 'utf8' }).trim(),
    extraPrefsFirefox: { 'network.dns.disabled': true },
    timeout: WAIT_MS,
  });
  const [west, east] = await cluster.nodes;
  await write(west, 'PUT', fieldsOf(OLD));
  await write(west, 'PATCH', `{"offset":${NEGATIVE}}`);
  await until('node-2 has the document', async () => (await stored(east)).includes(NEGATIVE));
  await ask(west, 'POST', 'chaos/block', { peers: [east.node] });
  for (const node of [west, east]) await until('the cut', async () => (await ask(node, 'GET', 'cluster')).partitioned);
  await write(west, 'PATCH', fieldsOf(WEST));
  await write(east, 'PATCH', fieldsOf(EAST));
  await ask(west, 'DELETE', 'chaos/block');
  const conflicts = async () => (await ask(west, 'GET', 'conflicts')).items;
  await until('the conflicts', async () => (await conflicts()).length === 2);

  const page = await browser.newPage();
  page.setDefaultTimeout(WAIT_MS);
  const errors = [];
  page.on('pageerror', (error) => errors.push(String(error)));
  const open = (address) => page.evaluate((hash) => void (location.hash = hash), `#/${address}`);
  const click = (label) => page.locator(`button::-p-text(${label})`).click();
  async function shows(selector, ...texts) {
    const shown = () => page.$$eval(selector, (all) => all.map((each) => each.innerText).join('\n'));
    const hasAll = (text) => texts.every((wanted) => text.includes(wanted));
    await until(`${selector} shows ${texts}`, async () => hasAll(await shown()));
  }

  await page.goto(west.api);
  await open('conflicts');
  await shows('.writes', `node-1 wrote ${WEST}`, `node-2 wrote ${EAST}`);
  await open(`conflict?id=${(await conflicts()).find(({ field }) => field === 'serials').id}`);
  await shows('.siblings mark', WEST, EAST);
  const marked = await page.$$eval('.siblings mark', (all) => all.map((each) => each.innerText));
  assert.deepEqual(marked.toSorted(), [WEST, EAST]);
  await click('Edit to keep a value');
  await click('Keep the value of node-1');
  await shows('dialog[open]', WEST);
  await page.locator('dialog[open] .primary').click();
  await shows('[role=status]', 'Resolved.', WEST);
  assert.ok((await stored(west)).includes(fieldsOf(WEST).match(/"serials".*\]/)[0]));

  await open('changes');
  await shows('.changes', `offset ${NEGATIVE}`, `serial ${OLD} → `);
  await open('document?name=disks/a');
  await shows('.fields', NEGATIVE);
  await (await page.waitForSelector('.slider input:enabled')).press('Home');
  await click('Restore this version');
  await shows('dialog[open]', `offset ${NEGATIVE} → removed`, `serials[200] ${WEST} → ${OLD}`);
  await page.locator('dialog[open] .primary').click();
  await shows('[role=status]', 'Restored.');
  await until('node-2 has the old integers', async () => (await stored(east)).includes(`"fields":${fieldsOf(OLD)}`));
  assert.deepEqual(errors, []);
} finally {
  await browser?.close();
  await cluster.stop();
}
