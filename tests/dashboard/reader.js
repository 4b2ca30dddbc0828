// A token with the role `read` sees every page, and gets no button that writes.

import assert from 'node:assert/strict';
import { ask, fill, logIn, withFleet } from './fleet.js';

await withFleet(3, async ({ nodes, page, proxy, open }) => {
  await fill(nodes);
  const reader = await ask(nodes[0], 'POST', 'tokens', { name: 'reader', role: 'read' });
  const refused = [];
  page.on('response', (answer) => answer.status() === 403 && refused.push(answer.url()));
  page.on('websocket', (socket) => socket.on('framereceived', ({ payload }) => {
    if (JSON.parse(payload).problem?.status === 403) refused.push(payload);
  }));
  await page.goto(proxy.url);
  await logIn(page, reader.secret);
  await page.getByText('read-only', { exact: true }).waitFor();

  const pages = await page.locator('nav a').evaluateAll((links) => links.map((link) => link.hash.slice(2)));
  const texts = {
    overview: 'node-3',
    members: 'node-3',
    changes: 'apps/web',
    locks: 'deployer',
    services: 'database',
    timeline: `tokens/${reader.id}`,
    'documents?collection=apps': 'web:1.0',
    'document?name=apps/web': 'web:1.0',
  };
  assert.ok(pages.includes('checkpoints'), `the navigation has only ${pages}`);
  for (const address of new Set([...pages, ...Object.keys(texts)])) {
    await open(address);
    if (texts[address]) await page.locator('main', { hasText: texts[address] }).waitFor();
    assert.deepEqual(refused, [], address);
    await page.keyboard.press('e');
    assert.deepEqual(await page.getByRole('button', { name: /^(Edit|Retry|Restore)/ }).allInnerTexts(), [], address);
  }

  await page.getByRole('button', { name: 'Log out' }).click();
  await logIn(page, (await ask(nodes[0], 'POST', 'tokens', { name: 'writer', role: 'write' })).secret);
  await page.getByRole('button', { name: 'Log out' }).waitFor();
  await page.getByRole('button', { name: 'Edit', exact: true }).waitFor();
});
