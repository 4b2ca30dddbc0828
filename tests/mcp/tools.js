// Lists and calls every tool with the official client: over both transports, in several versions of the protocol.
// Also counts the tokens of the descriptions. Usage: node tools.js PROGRAM API

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { Client, StreamableHTTPClientTransport } from '@modelcontextprotocol/client';
import { StdioClientTransport } from '@modelcontextprotocol/client/stdio';
import { countTokens } from 'gpt-tokenizer/encoding/o200k_base';

const [program, api] = process.argv.slice(2);
const TOKENS_MAX = 4000;
const VERSIONS = {
  '2026-07-28': { versionNegotiation: { mode: { pin: '2026-07-28' } } },
  '2025-11-25': { versionNegotiation: { mode: 'legacy' } },
  '2025-03-26': { versionNegotiation: { mode: 'legacy' }, supportedProtocolVersions: ['2025-03-26'] },
};
const TRANSPORTS = {
  stdio: (memory) => new StdioClientTransport({ command: program, args: ['mcp', '--api', api, '--memory', memory] }),
  http: (memory) => new StreamableHTTPClientTransport(new URL(`${api}/mcp?memory=${memory}`)),
};

async function memory({ call }) {
  const ada = { name: 'Ada', entityType: 'person', observations: ['likes tea'] };
  const relations = [{ from: 'Ada', to: 'Bob', relationType: 'knows' }];
  assert.deepEqual(await call('create_entities', { entities: [ada] }), { entities: [ada] });
  await call('create_relations', { relations });
  assert.deepEqual(await call('search_nodes', { query: 'TEA' }), { entities: [ada], relations });
  await call('add_observations', { observations: [{ entityName: 'Ada', contents: ['likes coffee'] }] });
  await call('delete_observations', { deletions: [{ entityName: 'Ada', observations: ['likes tea'] }] });
  await call('delete_relations', { relations });
  const changed = { entities: [{ ...ada, observations: ['likes coffee'] }], relations: [] };
  assert.deepEqual(await call('open_nodes', { names: ['Ada'] }), changed);
  await call('delete_entities', { entityNames: ['Ada'] });
  assert.deepEqual(await call('read_graph', {}), { entities: [], relations: [] });
  const { changes } = await call('read_history', { entity: 'Ada' });
  assert.deepEqual(
    changes.map(({ change, added, removed }) => [change, added, removed]),
    [
      ['deleted', [], ['likes coffee']],
      ['changed', [], ['likes tea']],
      ['changed', ['likes coffee'], []],
      ['created', ['likes tea'], []],
    ],
  );
}

async function documents({ call, fails, client, own }) {
  const document = `${own}/a b/ü?`;
  const start = await call('watch_documents', { prefix: `${own}/` });
  assert.deepEqual(start.changes, []);
  const waiting = call('watch_documents', { prefix: `${own}/`, since: start.next, wait_seconds: 30 });
  await call('write_document', { document, set: { owner: 'ada' }, increment: { runs: 2 } });
  const fields = { owner: 'ada', runs: 2 };
  const seen = await waiting;
  const { etag, ...read } = await call('read_document', { document });
  assert.deepEqual(seen.changes, [{ document, fields, etag }]);
  assert.deepEqual(read, { id: 'a b/ü?', fields });
  const resource = await client.readResource({ uri: `folkmoot://docs/${own}/${encodeURIComponent('a b/ü?')}` });
  assert.deepEqual(JSON.parse(resource.contents[0].text).fields, fields);
  await assert.rejects(client.readResource({ uri: `folkmoot://docs/${own}/missing` }), /does not exist/);
  assert.equal((await client.listResourceTemplates()).resourceTemplates.length, 1);
  assert.equal((await client.listResources()).resources.length, 1);

  await call('write_document', { document, set: { owner: 'bob', embedding: [0, 1] }, if_match: etag });
  await fails('write_document', { document, set: { owner: 'eve' }, if_match: etag }, /nothing was written/);
  await fails('write_document', { document }, /give `set`/);
  await call('write_document', { document: `${own}/b`, set: { owner: 'eve', embedding: [1, 0] } });
  const found = await call('find_documents', { collection: own, where: 'owner == "bob"', select: 'runs' });
  const current = await call('read_document', { document });
  assert.deepEqual(found, { items: [{ id: 'a b/ü?', fields: { runs: 2 }, etag: current.etag }], next: null });
  const near = await call('find_documents', { collection: own, near: [2, 0] });
  assert.deepEqual(
    near.items.map(({ id, score }) => [id, score]),
    [
      ['b', 1],
      ['a b/ü?', 0],
    ],
  );
  const { changes } = await call('read_history', { document });
  assert.deepEqual((await call('read_document', { document, at: changes.at(-1).at })).fields, fields);
  await call('write_document', { document, delete: true });
  const later = await call('watch_documents', { prefix: document, since: seen.next, wait_seconds: 30 });
  assert.deepEqual(later.changes.at(-1), { document, deleted: true });
}

async function coordination({ call, fails, own, transport }) {
  const { id } = await call('create_task', { queue: own, payload: 'review' });
  const later = await call('create_task', { queue: own, payload: 'merge', priority: 9, after: [id] });
  const { task, token } = await call('claim_task', { queue: own, worker: 'ada', wait_seconds: 10 });
  const listed = async (state) => (await call('list_tasks', { queue: own, state })).tasks;
  const held = { id, queue: own, state: 'claimed', payload: 'review', worker: 'ada' };
  assert.deepEqual(await listed('claimed'), [transport === 'stdio' ? { ...held, token } : held]);
  assert.deepEqual((await listed('blocked')).map((it) => [it.id, it.blocked_by]), [[later.id, [`${id} (claimed)`]]]);
  await fails('retry_task', { id }, /failed or cancelled/);
  assert.deepEqual([task.id, task.payload], [id, 'review']);
  assert.deepEqual(await call('claim_task', { queue: own, worker: 'bob' }), { task: null });
  await fails('report_progress', { id, token: token + 1, progress: 'stolen' }, /token/);
  for (const progress of ['begun', 'half'])
    assert.equal((await call('report_progress', { id, token, progress })).cancel, false);
  assert.deepEqual(await call('complete_task', { id, token, error: 'no time' }), { state: 'pending' });
  const again = await call('claim_task', { queue: own, worker: 'bob', wait_seconds: 30 });
  assert.equal(again.task.attempt, 2);
  assert.deepEqual(await call('complete_task', { id, token: again.token, result: 'fine' }), { state: 'done' });
  assert.deepEqual((await call('claim_task', { queue: own, worker: 'bob' })).task.results, { [id]: 'fine' });
  const paused = `${own}-paused`;
  await call('create_task', { queue: paused, payload: 'wait' });
  await call('pause_queue', { queue: paused, paused: true });
  assert.deepEqual(await call('claim_task', { queue: paused, worker: 'bob' }), { task: null });
  assert.deepEqual(await call('cancel_tasks', { queue: paused, prefix: '' }), { cancelled: 1, asked: 0 });

  assert.match((await call('check_delivery', { wait_seconds: 30 })).detail, /no other permanent member/);

  const lock = await call('acquire_lock', { name: own, holder: 'ada' });
  await fails('acquire_lock', { name: own, holder: 'bob' }, /ada/);
  assert.equal((await call('acquire_lock', { name: own, holder: 'ada', token: lock.token })).token, lock.token);
  await call('release_lock', { name: own, token: lock.token });
  assert.ok((await call('acquire_lock', { name: own, holder: 'bob' })).token > lock.token);

  const waiting = call('read_messages', { name: own, wait_seconds: 30 });
  assert.deepEqual((await call('read_messages', { name: own, wait_seconds: 1 })).messages, []);
  await call('send_message', { from: 'ada', to: own, body: 'hello' });
  const inbox = await waiting;
  assert.deepEqual(
    inbox.messages.map(({ from, body }) => [from, body]),
    [['ada', 'hello']],
  );
  await call('read_messages', { name: own, acknowledge: inbox.next });
  assert.deepEqual((await call('read_messages', { name: own })).messages, []);
}

async function knowledge({ call, fails, own }) {
  const content = 'The gateway of rack A is 10.0.0.1';
  await call('add_knowledge', { type: own, content, source: 'ada' });
  const { findings } = await call('add_knowledge', { type: own, content: 'The gateway of rack A is 10.0.0.2' });
  assert.deepEqual(
    findings.map((it) => [it.class, it.content, it.source]),
    [['contradiction', content, 'ada']],
  );
  assert.equal((await call('search_knowledge', { type: own, text: 'gateway' })).items.length, 2);
  const { items } = await call('list_conflicts', { collection: 'knowledge' });
  assert.deepEqual(items.map((it) => it.id), [findings[0].conflict]);
  await call('resolve_conflict', { id: items[0].id, value: items[0].values.find((it) => it.content === content) });
  assert.deepEqual((await call('search_knowledge', { type: own })).items.map((it) => it.content), [content]);
  await fails('resolve_conflict', { id: '0123456789abcdef', value: 1 }, /conflict/);
}

/** The texts of all members `description`, at any depth. */
function descriptions(value) {
  if (typeof value !== 'object' || value === null) return [];
  return Object.entries(value).flatMap(([key, it]) => (key === 'description' ? [it] : descriptions(it)));
}

const page = readFileSync('../../docs/fleet/agents.md', 'utf8');
let runs = 0;
for (const [version, options] of Object.entries(VERSIONS)) {
  for (const [transport, open] of Object.entries(TRANSPORTS)) {
    const [own, called] = [`run-${runs++}`, new Set()];
    const client = new Client({ name: 'test', version: '1' }, options);
    await client.connect(open(`memory-${own}`));
    assert.equal(client.getNegotiatedProtocolVersion(), version);
    const ask = async (name, args) => {
      const result = await client.callTool({ name, arguments: args });
      assert.equal(typeof result._meta['folkmoot/clock'], 'string');
      called.add(name);
      return result;
    };
    const call = async (name, args) => {
      const result = await ask(name, args);
      assert.ok(!result.isError, `${name}: ${result.content[0].text}`);
      return result.structuredContent;
    };
    const fails = async (name, args, words) => {
      const result = await ask(name, args);
      assert.ok(result.isError, name);
      assert.match(result.content[0].text, words);
    };
    const { tools } = await client.listTools();
    for (const part of [memory, documents, coordination, knowledge]) await part({ call, fails, client, own, transport });
    assert.deepEqual(called, new Set(tools.map((tool) => tool.name)));
    console.log(`${version} over ${transport}: called all ${tools.length} tools`);

    if (runs === 1) {
      for (const { name, inputSchema } of tools) {
        const row = page.split('\n').find((line) => line.startsWith(`| \`${name}\` |`)) ?? '';
        for (const argument of Object.keys(inputSchema.properties))
          assert.ok(row.includes(`\`${argument}`), `${name} ${argument}`);
      }
      const texts = [client.getInstructions(), ...descriptions(tools)].join('\n');
      const [ofTexts, ofList] = [countTokens(texts), countTokens(JSON.stringify({ tools }))];
      console.log(`tokens (o200k_base): ${ofTexts} in all descriptions, ${ofList} in the whole list of tools`);
      assert.ok(ofTexts <= TOKENS_MAX && ofList <= TOKENS_MAX);
    }
    await client.close();
  }
}
