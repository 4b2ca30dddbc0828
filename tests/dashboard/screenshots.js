// Saves a picture of each page: light and dark, wide and narrow. Usage: node screenshots.js PROGRAM FOLDER
//
// `partition-light-wide.png` is the picture of the manual, docs/cluster/dashboard.png.

import { ask, fill, logIn, until, withFleet } from './fleet.js';
import { addWork } from './workload.js';

const SIZES = { wide: { width: 1280, height: 800 }, narrow: { width: 375, height: 720 } };
const PAGES = [
  'members', 'conflicts', 'changes', 'documents?collection=apps', 'workers', 'tasks', 'vms', 'locks', 'services',
  'checkpoints', 'alerts', 'timeline', 'vm?id=vm-2',
];

await withFleet(3, async ({ nodes, page, proxy, open }) => {
  const [first, second, third] = nodes;
  const see = (text) => page.getByText(text).first().waitFor();
  const block = (method, body) => Promise.all([first, second].map((node) => ask(node, method, 'chaos/block', body)));
  async function save(name) {
    for (const [size, viewport] of Object.entries(SIZES)) {
      await page.setViewportSize(viewport);
      for (const colorScheme of ['light', 'dark']) {
        await page.emulateMedia({ colorScheme });
        await page.evaluate(() => new Promise((done) => requestAnimationFrame(() => setTimeout(done))));
        await page.screenshot({ path: `${process.argv[3]}/${name}-${colorScheme}-${size}.png`, fullPage: true });
      }
    }
  }

  const { secret } = await fill(nodes);
  await page.goto(proxy.url);
  await see('Log in to Folkmoot');
  await save('login');
  await logIn(page, secret);
  await see('The fleet is whole');
  await save('overview');
  await addWork(first, { vms: 24, tasks: 120, running: 20, failed: 3 });
  await ask(first, 'POST', 'vms/web/run', { worker: 'node-3', lease_ms: 600_000 });

  // The first partition leaves a conflict. The second one lasts.
  await block('POST', { peers: [third.node] });
  await ask(first, 'PATCH', 'docs/apps/web', { image: 'web:2.1' });
  await ask(third, 'PATCH', 'docs/apps/web', { image: 'web:1.9' });
  await see('node-3 is unreachable');
  await block('DELETE');
  await see('apps/web · image');
  await block('POST', { peers: [third.node] });
  let round = 0;
  await until('the alert of the partition fires', async () => {
    await ask(nodes[round % 2], 'PUT', `docs/apps/api-${round % 2}`, { image: `api:3.${round++}`, replicas: 2 });
    return (await ask(first, 'GET', 'cluster')).alerts.some(({ kind }) => kind === 'partition');
  }, 60_000);
  await save('partition');
  for (const address of PAGES) {
    await open(address);
    await save(address.split('?')[0]);
  }

  await open('document?name=apps/web');
  await page.getByRole('button', { name: 'Edit', exact: true }).click();
  await page.getByRole('slider').press('Home');
  await save('document');
  await open('conflicts');
  await page.getByText('apps/web · image').click();
  await see('node-3 wrote');
  await save('conflict');
  await page.getByRole('button', { name: 'Keep the value of node-1' }).click();
  await see('Readers will see');
  await save('preview');
  await open('overview');
  proxy.close();
  await see('This data is old');
  await save('old');
});
