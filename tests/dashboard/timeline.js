// The timeline tells of a partition and its conflicts in sentences. Usage: node timeline.js PROGRAM [PICTURES]

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { ask, checkAccess, fill, logIn, until, withFleet } from './fleet.js';

const [program, pictures] = process.argv.slice(2);
const EXCERPTS = ['east', 'west'].map((end) => `"${'a'.repeat(16)}…${'a'.repeat(16)}${end}"`);
/** The only JSON that the page may show. */
const OWN_VALUES = ['"web:2.1"', '"web:1.9"', '{"port":80}', '{"port":81}', '"running"', '"stopped"', ...EXCERPTS];
const SENTENCES = [
  'node-3 is unreachable',
  'node-3 is back',
  'node-1 changed the schema of apps',
  'node-1 wrote "web:2.1" and node-3 wrote "web:1.9" to image in apps/web concurrently; the conflict',
  'the resolver priority settled the conflict of state in hosts/ash with "running"',
  'node-1 wrote {"port":80} and node-3 wrote {"port":81} to listen in hosts/oak concurrently',
  `node-1 wrote ${EXCERPTS[0]} and node-3 wrote ${EXCERPTS[1]} to text in notes/long concurrently`,
  `settled the conflict of text in notes/long with ${EXCERPTS[1]}`,
  'node-1 deleted notes/gone concurrently with an edit by node-3',
  'the deletion of notes/gone won over the edit',
  'resolved the conflict of image in apps/web with "web:2.1"',
];

/** The name of the local user differs from host to host. */
const withoutAuthors = (text) => text.replaceAll(/ \(user [^)]*\)/g, '');

await withFleet(3, async ({ nodes, page, proxy, open }) => {
  const [first, second, third] = nodes;
  const run = (...words) => execFileSync(program, [...words, '--api', first.api], { encoding: 'utf8' });
  // The table wraps long sentences.
  const timeline = () => run('timeline').replaceAll(/\s+/g, ' ');
  const isTold = (text) => until(text, async () => withoutAuthors(timeline()).includes(text));
  const block = (method, body) => Promise.all([first, second].map((node) => ask(node, method, 'chaos/block', body)));
  const save = (name) => pictures && page.screenshot({ path: `${pictures}/${name}.png`, fullPage: true });
  const { secret } = await fill(nodes);
  const state = { type: 'contested', resolver: 'priority', order: ['running', 'stopped'] };
  await ask(first, 'PUT', 'schemas/hosts', { fields: { state, listen: { type: 'contested', resolver: 'manual' } } });
  await ask(first, 'PUT', 'docs/hosts/ash', { state: 'new' });
  await ask(first, 'PUT', 'docs/notes/gone', { n: 1 });
  await until('node-3 has the documents', () => ask(third, 'GET', 'docs/notes/gone'));

  await block('POST', { peers: [third.node] });
  await ask(first, 'PATCH', 'docs/apps/web', { image: 'web:2.1' });
  await ask(first, 'PATCH', 'docs/hosts/ash', { state: 'running' });
  await ask(first, 'PUT', 'docs/hosts/oak', { listen: { port: 80 } });
  await ask(first, 'PUT', 'docs/notes/long', { text: `${'a'.repeat(2_000)}east` });
  await ask(first, 'DELETE', 'docs/notes/gone');
  await isTold('node-3 is unreachable');
  await ask(third, 'PATCH', 'docs/apps/web', { image: 'web:1.9' });
  await ask(third, 'PATCH', 'docs/hosts/ash', { state: 'stopped', note: 'repair' });
  await ask(third, 'PUT', 'docs/hosts/oak', { listen: { port: 81 } });
  await ask(third, 'PUT', 'docs/notes/long', { text: `${'a'.repeat(2_000)}west` });
  await ask(third, 'PATCH', 'docs/notes/gone', { n: 2 });
  await block('DELETE');
  await isTold('to image in apps/web');
  const { items } = await ask(first, 'GET', 'audit?document=apps/web');
  run('conflicts', 'resolve', items[0].conflict.slice(0, 8), '--value', '"web:2.1"');
  for (const sentence of SENTENCES) await isTold(sentence);

  await page.goto(proxy.url);
  await logIn(page, secret);
  await page.getByText(/Health \d+ of 100/).first().waitFor();
  await open('timeline');
  const table = page.getByRole('group', { name: 'Timeline' });
  for (const sentence of SENTENCES) {
    await until(sentence, async () => withoutAuthors(await table.innerText()).includes(sentence));
  }
  await checkAccess(page);
  await save('timeline');
  const tooltips = await table.locator('[title]').evaluateAll((all) => all.map((each) => each.title));
  const shown = [await table.innerText(), ...tooltips].join('\n');
  const rest = OWN_VALUES.reduce((text, value) => text.replaceAll(value, ''), shown);
  assert.doesNotMatch(rest, /[{}[\]"]|\bnull\b|[0-9a-zA-Z]{32}/);
  const printed = timeline();
  const sentences = await table.locator('.sentence').allTextContents();
  assert.deepEqual(sentences.filter((sentence) => !printed.includes(sentence)), []);

  await until('node-1 has the history of node-3', async () => run('history', 'hosts/ash').includes('concurrently'));
  await open('document?name=hosts/ash');
  await page.getByText('node-3 wrote "stopped" to state, which was overruled').waitFor();
  await page.getByText('It was concurrent with node-1').waitFor();
  await checkAccess(page);
  await save('document');
});
