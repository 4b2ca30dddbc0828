// The dashboard counts correctly although it cannot hold all conflicts. Usage: node conflicts.js PROGRAM

import { ask, logIn, until, withFleet } from './fleet.js';

const [CONFLICTS, BATCH] = [5_500, 500];

await withFleet(2, async ({ nodes: [first, second], page, proxy }) => {
  async function write(node, count, image) {
    for (let from = 0; from < count; from += BATCH) {
      const put = (_, n) => ({ op: 'put', collection: 'apps', id: `${from + n}`, fields: { image } });
      await ask(node, 'POST', 'batch', { writes: Array.from({ length: BATCH }, put) });
    }
  }
  const see = (text) => page.getByText(text).waitFor();
  await ask(first, 'PUT', 'schemas/apps', { fields: { image: { type: 'contested', resolver: 'manual' } } });
  await until('node-2 has the schema', () => ask(second, 'GET', 'schemas/apps'));
  const { secret } = await ask(first, 'POST', 'tokens', { name: 'operator', role: 'admin' });
  await ask(first, 'POST', 'chaos/block', { peers: [second.node] });
  await Promise.all([write(first, CONFLICTS, 'east'), write(second, CONFLICTS, 'west')]);
  await ask(first, 'DELETE', 'chaos/block');
  await page.goto(proxy.url);
  await logIn(page, secret);
  await see('Over 5,000 conflicts wait');
  // The page did not hold all of the conflicts that remain.
  await write(first, CONFLICTS - BATCH, 'both');
  await see(/^500 conflicts wait/);
});
