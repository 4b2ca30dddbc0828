// Sends the same requests to the reference memory server and to `folkmoot mcp`, and compares the results.
// Usage: node reference.js PROGRAM API

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { Client } from '@modelcontextprotocol/sdk/client/index.js';
import { StdioClientTransport } from '@modelcontextprotocol/sdk/client/stdio.js';

const [program, api] = process.argv.slice(2);
const REQUESTS = 300;
const REFERENCE = 'node_modules/@modelcontextprotocol/server-memory/dist/index.js';

const dir = mkdtempSync(join(tmpdir(), 'folkmoot-mcp-'));
process.on('exit', () => rmSync(dir, { recursive: true }));
const file = join(dir, 'memory.jsonl');

async function connect(server) {
  const client = new Client({ name: 'test', version: '1' });
  await client.connect(new StdioClientTransport(server));
  await client.listTools();
  return client;
}
const reference = await connect({
  command: 'node',
  args: [REFERENCE],
  env: { MEMORY_FILE_PATH: file },
  stderr: 'ignore',
});
const folkmoot = await connect({ command: program, args: ['mcp', '--api', api] });

/** Returns the results of the reference server and of Folkmoot. */
async function both(name, args) {
  const ask = (client) => client.callTool({ name, arguments: args }).catch((error) => ({ code: error.code }));
  const [theirs, { _meta, ...ours }] = await Promise.all([ask(reference), ask(folkmoot)]);
  assert.ok(ours.code || _meta['folkmoot/clock'], 'each result has the clock');
  return [theirs, ours];
}

let equal = 0;
async function same(name, args = {}) {
  const [theirs, ours] = await both(name, args);
  assert.deepEqual(ours, theirs, `request ${equal}: ${name} ${JSON.stringify(args).slice(0, 300)}`);
  equal += 1;
}

/** A search differs if the reference server finds nothing, or more than 32 KiB. */
async function search(query) {
  const size = (result) => Buffer.byteLength(JSON.stringify(result.structuredContent));
  const [theirs, ours] = await both('search_nodes', { query });
  assert.ok(size(ours) <= 32 * 1024, query);
  if (!theirs.structuredContent.entities.length) return;
  if (size(theirs) <= 32 * 1024) return same('search_nodes', { query });
  assert.ok(ours.structuredContent.entities.length, query);
}

const entity = (name, observations = [], entityType = 'thing') => ({ name, entityType, observations });
const relation = (from, relationType, to) => ({ from, to, relationType });
const range = (length, make) => Array.from({ length }, (_, index) => make(index));

const NAMES = [
  'Ada',
  'ada',
  'Ada ',
  'Bob',
  '',
  ' ',
  '.',
  '..',
  'a/../b',
  '/a//b/',
  '~x',
  'a?b#c%2F+',
  'tab\tline\n\0',
  '"quoted" \\',
  'Zoë',
  'Zoe\u0308',
  'ΟΔΥΣΣΕΥΣ',
  'İstanbul',
  '日本語',
  '🦀',
  '__proto__',
  'n'.repeat(503),
  'ü'.repeat(3000),
];
const TEXTS = [
  'likes tea',
  'Likes Tea',
  '',
  'STRASSE straße',
  '\u2028\u007f\u001b',
  '{"a":1}',
  '42',
  'null',
  '🦀 crab',
  'long '.repeat(2000),
];
const QUERIES = ['', 'ADA', 'tea', 'οδυσσευς', 'σ', 'i̇stanbul', 'ß', '.*', '🦀', 'THING', '\n', 'no match'];

// Edge cases, one by one.
await same('read_graph');
await same('search_nodes', { query: '' });
for (const [name, key] of [
  ['create_entities', 'entities'],
  ['create_relations', 'relations'],
  ['open_nodes', 'names'],
  ['add_observations', 'observations'],
  ['delete_entities', 'entityNames'],
  ['delete_observations', 'deletions'],
  ['delete_relations', 'relations'],
]) {
  await same(name, { [key]: [] });
}
await same('create_entities', { entities: NAMES.map((name, index) => entity(name, TEXTS.slice(index % 10))) });
await same('create_entities', {
  entities: [entity('Ada', ['ignored'], 'other'), { ...entity('Eve'), more: 1 }],
  more: 1,
});
await same('create_relations', { relations: [relation('Ada', 'knows', 'Ada'), relation('ghost', '', 'phantom')] });
await same('create_relations', { relations: [relation('a', 'b', 'c d'), relation('a', 'b c', 'd')] });
await same('add_observations', {
  observations: ['Eve', 'ghost'].map((entityName) => ({ entityName, contents: ['x'] })),
});
await same('add_observations', { observations: ['Eve', 'Eve'].map((entityName) => ({ entityName, contents: ['x'] })) });
await same('add_observations', { observations: [{ entityName: 'Eve', contents: range(1200, (n) => `fact ${n}`) }] });
await same('add_observations', { observations: [{ entityName: 'Eve', contents: ['y'.repeat(500_000)] }] });
await same('open_nodes', { names: ['Eve', 'ghost', 'Ada', 'Ada'] });
await same('delete_observations', {
  deletions: [{ entityName: 'Eve', observations: range(1100, (n) => `fact ${n}`) }],
});
await same('create_relations', { relations: range(600, (n) => relation('Eve', 'sees', `${n}`)) });
await same('create_relations', { relations: range(600, (n) => relation(`${n}`, 'sees', 'Eve')) });
await search('eve');
await same('delete_entities', { entityNames: ['Eve', 'Eve', 'phantom'] });
await same('create_entities', { entities: [entity('Eve', ['again'])] });
await same('read_graph');
for (const query of QUERIES) await search(query);

// The same names and texts in random requests. The seed is fixed.
let seed = 27;
const below = (count) => (seed = (seed * 48271) % 2147483647) % count;
const pick = (items) => items[below(items.length)];
const some = (make) => [
  ...new Map(range(1 + below(4), make).map((it) => [JSON.stringify(it.name ?? it), it])).values(),
];
const [name, texts] = [() => pick(NAMES), () => some(() => pick(TEXTS))];
const relations = () => some(() => relation(pick(NAMES.slice(0, 6)), pick(['knows', '']), name()));
const RANDOM = [
  () => same('create_entities', { entities: some(() => entity(name(), texts(), pick(['person', 'Thing', '']))) }),
  () => same('create_relations', { relations: relations() }),
  () => same('add_observations', { observations: some(() => ({ entityName: name(), contents: texts() })) }),
  () => same('delete_entities', { entityNames: [name()] }),
  () => same('delete_observations', { deletions: some(() => ({ entityName: name(), observations: texts() })) }),
  () => same('delete_relations', { relations: [...relations(), ...relations(), ...relations()] }),
  () => same('read_graph'),
  () => search(pick(QUERIES)),
  () => same('open_nodes', { names: some(name) }),
];
while (equal < REQUESTS - 1) await pick(RANDOM)();
await same('read_graph');

const resource = async (client) => (await client.readResource({ uri: 'memory://knowledge-graph' })).contents;
assert.deepEqual(await resource(folkmoot), await resource(reference));

// The file of the reference server survives an import and an export.
const command = (...args) => execFileSync(program, ['mcp', '--api', api, '--memory', 'imported', ...args]).toString();
const lines = (text) =>
  text
    .trim()
    .split('\n')
    .map((line) => JSON.parse(line));
command('import', file);
assert.deepEqual(lines(command('export')), lines(readFileSync(file, 'utf8')));

// The differences that docs/fleet/agents.md lists.
let different = 0;
async function differs(name, args, check) {
  const [theirs, ours] = await both(name, args);
  assert.notDeepEqual(ours, theirs);
  check(theirs, ours);
  different += 1;
}
const refusedHere = (words) => (theirs, ours) =>
  assert.ok(!theirs.isError && ours.content[0].text.match(words), ours.content[0].text);

await differs('create_entities', { entities: [entity('twin', ['a', 'a']), entity('twin', ['b'])] }, (theirs, ours) => {
  assert.equal(theirs.structuredContent.entities.length, 2);
  assert.deepEqual(ours.structuredContent.entities, [entity('twin', ['a', 'b'])]);
});
await differs('create_relations', { relations: range(2, () => relation('twin', 'is', 'twin')) }, (theirs, ours) => {
  assert.deepEqual(
    [theirs, ours].map((result) => result.structuredContent.relations.length),
    [2, 1],
  );
});
for (const args of [{}, { entities: null }, { entities: [{ name: 'x' }] }, { entities: [entity(7)] }]) {
  await differs('create_entities', args, (theirs, ours) => assert.ok(theirs.isError && ours.isError));
}
await differs('search_nodes', { query: '\ud83e' }, (theirs, ours) =>
  assert.ok(!theirs.isError && ours.code === -32700),
);
await differs('forget_all', {}, (theirs, ours) => assert.ok(theirs.isError && ours.code === -32602));
await differs('create_entities', { entities: range(1001, (n) => entity(`many ${n}`)) }, refusedHere(/at most 1000/));
await differs(
  'create_entities',
  { entities: [entity('many'), entity('huge', ['x'.repeat(1_100_000)])] },
  refusedHere(/bytes|MiB/),
);
const left = await folkmoot.callTool({ name: 'open_nodes', arguments: { names: ['many', 'many 0', 'huge'] } });
assert.deepEqual(left.structuredContent.entities, [], 'a refused call changes nothing');
await same('create_entities', { entities: range(3, (n) => entity(`large ${n}`, ['x'.repeat(750_000)])) });
await search('large ');
await differs('read_graph', {}, refusedHere(/larger than 2 MiB/));

console.log(`reference server: ${equal} equal results; ${different} more requests show the documented differences`);
await Promise.all([reference.close(), folkmoot.close()]);
