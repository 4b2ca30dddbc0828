// The TypeScript client in a browser, whose tabs share six connections to a node.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { withFleet } from './fleet.js';

const source = fileURLToPath(new URL('../../clients/typescript', import.meta.url));
const built = mkdtempSync(join(tmpdir(), 'folkmoot-'));
process.on('exit', () => rmSync(built, { recursive: true }));
execFileSync(join(source, 'node_modules/.bin/tsc'), ['--outDir', built], { cwd: source, stdio: 'inherit' });

/** Opens a tab that has a client, and four workers whose queues are empty. */
async function openTab(context, api, name) {
  const tab = await context.newPage();
  await tab.route('**/dist/*', (route) => route.fulfill({ path: join(built, route.request().url().split('/').pop()) }));
  await tab.goto(`${api}/healthz`);
  await tab.evaluate(async () => void (window.client = new (await import('/dist/index.js')).Client()));
  await tab.unrouteAll();
  await tab.evaluate((name) => {
    for (let n = 0; n < 4; n++) void client.queue(`${name}-${n}`).work((task) => task.payload * 2);
  }, name);
  return tab;
}

await withFleet(1, async ({ nodes, page }) => {
  const context = await page.context().browser().newContext({ bypassCSP: true });
  const tabs = [];
  for (const name of ['ash', 'oak', 'elm']) tabs.push(await openTab(context, nodes[0].api, name));
  await tabs[0].evaluate(() => client.put('carts/a', { n: 0 }));

  // The lease is shorter than a request may wait, so a holder without a connection loses its lock.
  const addEight = () => {
    const add = async () => client.put('carts/a', { n: (await client.get('carts/a')).fields.n + 1 });
    return Promise.all(Array.from({ length: 8 }, () => client.lock('cart').run(add, { leaseMs: 25_000 })));
  };
  await Promise.all(tabs.map((tab) => tab.evaluate(addEight)));
  assert.equal(await tabs[0].evaluate(async () => (await client.get('carts/a')).fields.n), 24);

  // The last worker has no place to wait at the node, and neither has the wait for its result.
  assert.equal(await tabs[0].evaluate(async () => client.tasks.result(await client.queue('elm-3').push(21))), 42);
});
