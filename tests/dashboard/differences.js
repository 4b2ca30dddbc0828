// Each page shows where long values differ, and who wrote what. Usage: node differences.js PROGRAM [FOLDER]
//
// With a folder, it also saves a picture of each page there.

import assert from 'node:assert/strict';
import { ask, checkAccess, logIn, until, withFleet } from './fleet.js';

const RULES = Array.from({ length: 100 }, (_, n) => ({ allow: true, from: '10.0.0.0/8', port: 1_000 + n }));
const OPEN = { allow: true, from: '0.0.0.0/0', port: 22 };
const ACL = RULES.map(({ port }, n) => ({ action: 'allow', port, proto: 'tcp', src: `10.0.${n}.0/24` }));
const DENIED = { ...ACL[17], action: 'deny' };
const WIDENED = { ...ACL[61], src: '0.0.0.0/1' };
const FAMILY = '👨‍👩‍👧';
const LONG_ID = 'customers/europe/production/frontend/replica-';
const HOSTILE = 'a`b`c <img src=x> `d`';
const image = (tag) => `registry.example.org/${'platform/'.repeat(40)}web:${tag}`;
const essay = (word) => `${FAMILY.repeat(700)}${word}${FAMILY.repeat(700)}`;

await withFleet(2, async ({ nodes: [west, east], page, proxy, open }) => {
  const patch = (node, name, fields) => ask(node, 'PATCH', `docs/${name}`, fields);
  const row = (text) => page.locator('tbody tr', { hasText: text }).first();
  const card = (text) => page.locator('.siblings > .card', { hasText: text }).first();
  const marks = (within) => within.locator('mark').allTextContents();
  const conflictOf = async (document, field) =>
    (await ask(west, 'GET', `conflicts?document=${document}`)).items.find((conflict) => conflict.field === field);
  const openConflict = async (document, field) => open(`conflict?id=${(await conflictOf(document, field)).id}`);

  /** Waits until an element shows all these texts, and returns all that it shows. */
  async function shows(element, ...texts) {
    await texts.reduce((found, hasText) => found.filter({ hasText }), element).waitFor();
    return element.innerText();
  }

  async function checkPage(name) {
    for (const width of [375, 1280]) {
      await page.setViewportSize({ width, height: 720 });
      const isTooWide = await page.evaluate(() => document.documentElement.scrollWidth > innerWidth);
      assert.ok(!isTooWide, `${name} is wider than ${width}`);
      if (process.argv[3]) await page.screenshot({ path: `${process.argv[3]}/${name}-${width}.png`, fullPage: true });
    }
    await checkAccess(page);
  }

  await ask(west, 'PUT', 'schemas/fw', { fields: { rules: { type: 'contested', resolver: 'manual' } } });
  await ask(west, 'PUT', 'docs/fw/edge', { rules: RULES, image: image('1.0') });
  await ask(west, 'PUT', 'docs/apps/gone', { size: 1 });
  for (const name of ['two', 'lost']) await ask(west, 'PUT', `docs/acl/${name}`, { rules: ACL, owner: 'ops' });
  await ask(west, 'PUT', 'docs/apps/nested', { env: { db: { port: 0 } } });
  await ask(west, 'PUT', 'docs/lists/a', { rules: RULES, image: image('1.0'), essay: essay('x'), name: 'a b' });
  await until('node-2 has the documents', () => ask(east, 'GET', 'docs/lists/a'));
  const { secret } = await ask(west, 'POST', 'tokens', { name: 'operator', role: 'admin' });
  await ask(west, 'POST', 'chaos/block', { peers: [east.node] });
  for (const node of [west, east]) await until('the cut', async () => (await ask(node, 'GET', 'cluster')).partitioned);
  await patch(west, 'fw/edge', { rules: RULES.slice(1), image: image('west') });
  await ask(west, 'DELETE', 'docs/apps/gone');
  await patch(west, 'acl/two', { rules: ACL.with(17, DENIED) });
  await patch(west, 'acl/lost', { rules: ACL.with(50, { ...ACL[50], action: 'deny' }) });
  await patch(west, 'acl/lost', { rules: ACL.with(50, { ...ACL[50], action: 'deny' }).with(17, DENIED) });
  await patch(west, 'apps/nested', { env: { db: { port: 1, host: 'only-west' } } });
  await ask(west, 'PUT', 'docs/notes/a`b`c', { text: HOSTILE });
  const writtenAt = Date.now();
  await until('the next millisecond', async () => Date.now() > writtenAt);
  await patch(east, 'fw/edge', { rules: RULES.toSpliced(90, 0, OPEN), image: image('east') });
  await patch(east, 'apps/gone', { size: 2 });
  await patch(east, 'acl/two', { rules: ACL.with(61, WIDENED) });
  await ask(east, 'DELETE', 'docs/acl/lost');
  await patch(east, 'apps/nested', { env: { db: { port: 2, user: 'only-east' } } });
  await ask(east, 'PUT', 'docs/notes/a`b`c', { text: 'one ` backtick' });
  await ask(west, 'DELETE', 'chaos/block');
  await until('the report', async () => (await ask(west, 'GET', 'partitions')).items[0].complete);
  await until('the history', async () => (await ask(west, 'GET', 'history/apps/gone')).items.length === 3);
  for (const n of [1, 2]) await ask(west, 'PUT', `docs/ids/${LONG_ID}${n}`, { n });
  const edited = RULES.with(50, { ...RULES[50], from: '::/0' }).toSpliced(90, 0, OPEN).toSpliced(7, 1);
  await patch(west, 'lists/a', { rules: [edited.at(-1), ...edited.slice(0, -1)] });
  await patch(west, 'lists/a', { image: image('1.1'), essay: essay('y'), name: 'a\u00a0b' });
  const [partition] = (await ask(west, 'GET', 'partitions')).items;
  await page.goto(proxy.url);
  await logIn(page, secret);
  await page.getByRole('button', { name: 'Log out' }).waitFor();

  const tests = {
    async 'a conflict marks the one rule that differs, and shows a value whole on request'() {
      await openConflict('fw/edge', 'rules');
      const shown = await shows(card('node-2 wrote'), '0.0.0.0/0');
      assert.deepEqual((await marks(card('node-2 wrote'))).map((text) => JSON.parse(text)), [RULES[0], OPEN]);
      assert.doesNotMatch(shown, /1050/);
      await checkPage('conflict');
      await page.getByRole('button', { name: 'Edit to keep a value' }).click();
      await page.getByRole('button', { name: 'Keep the value of node-1' }).click();
      await shows(page.getByRole('dialog'), '0.0.0.0/0');
      await checkPage('resolution');
      await page.getByRole('button', { name: 'Cancel' }).click();
      await card('node-2 wrote').getByRole('button', { name: 'show the whole value' }).first().click();
      await shows(card('node-2 wrote'), ...RULES.map(({ port }) => `"port":${port}`));
    },

    async 'the list of conflicts and the report of the partition show the differences and the true writers'() {
      for (const address of ['conflicts', `partition?id=${partition.id}`]) {
        await open(address);
        await shows(row('fw/edge · rules'), '0.0.0.0/0');
        await shows(row('fw/edge · image'), 'web:west', 'web:east');
        await shows(row('apps/gone'), 'node-1 deleted the document', 'node-2 wrote 2 to size');
        assert.deepEqual(await row('apps/nested').locator('.writes li').allTextContents(),
          ['node-2 wrote {"port":2,"user":"only-east"}', 'node-1 wrote {"host":"only-west","port":1}']);
        await checkPage(address.split('?')[0]);
      }
    },

    async 'the changes compare lists by element, and shorten texts around their difference'() {
      await open('changes?documents=lists/');
      const middles = ['x', 'y'].map((word) => `${FAMILY}${word}${FAMILY}`);
      const shown = await shows(row('web:1.1'), 'web:1.0" → ', ...middles, 'a\\u{a0}b');
      assert.doesNotMatch(shown.replaceAll(FAMILY, ''), /[\ud800-\udfff\u200d]|\\ud8/, 'an emoji is cut');
      await row('rules[7]').getByRole('button', { name: 'and 1 more' }).click();
      const text = JSON.stringify;
      assert.deepEqual(await row('rules[7]').locator('li').allTextContents(), [
        `rules[7] ${text(RULES[7])} → removed`,
        `rules[0] ${text(RULES[99])} moved from [99]`,
        `rules[50] ${text(RULES[50])} → ${text({ ...RULES[50], from: '::/0' })}`,
        `rules[90] added ${text(OPEN)}`,
      ]);
      await checkPage('changes');
      await row('web:1.1').locator('li', { hasText: 'image' }).locator('ins button').click();
      await shows(row('web:1.1'), image('1.1'));
    },

    async 'the preview of a restore shows every difference'() {
      await open('document?name=lists/a');
      await page.getByRole('slider').press('Home');
      await shows(row('rules'), '::/0', '0.0.0.0/0');
      await checkPage('document');
      await page.getByRole('button', { name: /^(Edit to restore|Restore) this version/ }).waitFor();
      for (const edit of await page.getByRole('button', { name: 'Edit to restore' }).all()) await edit.click();
      await page.getByRole('button', { name: 'Restore this version', exact: true }).click();
      await shows(page.getByRole('dialog'), 'web:1.1" → ', 'web:1.0', '::/0', `${JSON.stringify(OPEN)} → removed`);
      await checkPage('restore');
      await page.getByRole('button', { name: 'Cancel' }).click();
    },

    async 'a summary shortens a list by element, and never splices two rules into one'() {
      const text = JSON.stringify;
      const summary = (one, other) => `[…17 equal…,${text(one)},…43 equal…,${text(other)},…38 equal…]`;
      const [denying, widening] = [summary(DENIED, ACL[61]), summary(ACL[17], WIDENED)];
      await open('conflicts');
      await shows(row('acl/two'), denying, widening);
      await openConflict('acl/two', 'rules');
      await shows(page.locator('p', { hasText: 'Readers see' }), widening);
      for (const edit of await page.getByRole('button', { name: 'Edit to keep a value' }).all()) await edit.click();
      await page.getByRole('button', { name: 'Keep the value of node-1' }).click();
      await page.getByRole('dialog').getByRole('button', { name: 'Resolve' }).click();
      await shows(page.getByRole('status').filter({ hasText: 'Resolved.' }), denying);
    },

    async 'the past blames no writer for undoing an edit that it never saw'() {
      await open('changes?documents=fw/');
      await page.getByText('can undo edits that its author never saw').waitFor();
      await open('document?name=fw/edge');
      await page.getByText(/concurrent with node-1.* can undo edits that the writer never saw/).waitFor();
    },

    async 'the edits that lost against a deletion are marked against the version before them'() {
      await openConflict('acl/lost');
      await shows(card('node-1 wrote'), 'differs from version', '"port":1017', '"port":1050');
      assert.deepEqual(await marks(card('node-1 wrote')), ['deny', 'deny']);
      await checkPage('lost-edit');
    },

    async 'lists show long ids whole'() {
      for (const address of ['documents?collection=ids', 'changes?documents=ids/']) {
        await open(address);
        for (const n of [1, 2]) await page.getByText(`${LONG_ID}${n}`).waitFor();
        await checkPage(`ids-${address.split('?')[0]}`);
      }
    },

    async 'a deletion belongs to the node that deleted'() {
      await openConflict('apps/gone');
      await card('node-1 deleted the document').waitFor();
      await checkPage('deletion');
    },

    async 'the page of a deleted document does not blame the editor'() {
      await open('document?name=apps/gone');
      assert.doesNotMatch(await shows(page.locator('.slider'), 'deleted by node-1'), /node-2/);
      await page.getByText('node-2 wrote 2 to size, which was overruled').waitFor();
      await checkPage('deleted');
    },

    async 'a nested conflict shows what each node wrote, apart from the result'() {
      await openConflict('apps/nested', 'env.db');
      const texts = await card('node-2 wrote').locator('pre').allTextContents();
      const [written, whole] = texts.map((text) => JSON.parse(text));
      assert.deepEqual(written, { port: 2, user: 'only-east' });
      assert.deepEqual(whole, { host: 'only-west', port: 2, user: 'only-east' });
      await checkPage('nested');
    },

    async 'the timeline keeps the backticks of names and values'() {
      await open('timeline');
      await shows(row('notes/a`b`c concurrently'), `"${HOSTILE}"`, '"one ` backtick"');
      await shows(row('deleted apps/gone'), /node-1.* deleted apps\/gone concurrently with an edit by node-2/);
      await shows(row('to image in fw/edge'), 'web:west', 'web:east');
      await checkPage('timeline');
    },
  };
  for (const [name, test] of Object.entries(tests)) {
    console.log(name);
    await test();
  }
});
