// The adapter of the TypeScript client. store.py describes the calls, and `Adapter` in interfaces.py the lines.

import { createInterface } from "node:readline";

import { Client } from "folkmoot-client";

const HOUR_MS = 3_600_000;
let client;
let changes;

async function first(count, items) {
  const found = [];
  for await (const item of items) if (found.push(item) === count) break;
  return found;
}

const idsOf = async (documents, count = Infinity) => (await first(count, documents)).map((it) => it.id);

async function untilSynced(subscription) {
  let documents = 0;
  while ((await subscription.next()).value.event === "enter") documents += 1;
  return documents;
}

const writes = {
  put: (name, fields) => client.put(name, fields),
  patch: (name, fields) => client.patch(name, fields),
  decide: (name, fields) => client.patch(name, fields, { durability: "quorum" }),
  update: (name, field, value) => client.update(name, (fields) => void (fields[field] = value)),
  incr: (name, field) => client.incr(name, field),
  add: (name, field, element) => client.add(name, field, element),
  splice: (name, field, at, text) => client.splice(name, field, at, 0, text),
  delete: (name) => client.delete(name),
  batch: (collection, documents) =>
    client.batch(Object.entries(documents).map(([id, fields]) => ({ op: "put", collection, id, fields }))),
  restore: (name, mark) => client.history.restore(name, mark),
  push: (queue, payload) => client.queue(queue).push(payload),
  send: (to, body) => client.send(to, body),
  heartbeat: (worker) => client.workers.heartbeat(worker),
  cache_put: (key, value) => client.cache("tool").put(key, value, { ttlMs: HOUR_MS }),
  cache_rm: (key) => client.cache("tool").invalidate({ key }),
  learn: (statement) => client.knowledge.add("fact", statement),
};

const reads = {
  get: async (name, field) => (await client.get(name))?.fields[field],
  ids(prefix) {
    const slash = prefix.indexOf("/");
    return idsOf(client.find(prefix.slice(0, slash), { prefix: prefix.slice(slash + 1) }));
  },
  find: (collection, field, value) => idsOf(client.find(collection, { where: `${field} == ${JSON.stringify(value)}` })),
  top: (collection, field) => idsOf(client.find(collection, { sort: `-${field}` }), 10),
  nearest: async (collection, vector) => (await client.nearest(collection, vector))[0].document.id,
  async snapshot(prefix) {
    const subscription = client.subscribe(prefix);
    const documents = await untilSynced(subscription);
    await subscription.return();
    return documents;
  },
  async notify(name, fields) {
    if (!changes) await untilSynced((changes = client.subscribe(name.split("/")[0])));
    await client.put(name, fields);
    return (await changes.next()).value.document.id;
  },
  get_at: async (name, field, at) => (await client.get(name, { at })).fields[field],
  versions: async (name, field) => (await first(10, client.history.versions(name))).map((it) => it.fields[field]),
  diff: async (documents, start, end) => (await first(Infinity, client.history.diff(documents, start, end))).length,
  lock: (name) => client.lock(name).run(async (token) => token > 0),
  async take(queue) {
    const task = await client.queue(queue).claim();
    await task.complete();
    return task.payload;
  },
  async receive(name) {
    const inbox = client.inbox(name);
    const [message] = await first(1, inbox.subscribe());
    await inbox.acknowledge(message);
    return message.body;
  },
  assign: async (needs, labels) => (await client.workers.assign(needs, { labels })).candidates[0].worker,
  cache_get: async (key) => (await client.cache("tool").get(key))?.value,
  recall: async (text) => (await first(1, client.knowledge.find({ text })))[0].content,
};

async function make(call) {
  const [[verb, args]] = Object.entries(call);
  try {
    return verb in reads ? await reads[verb](...args) : void (await writes[verb](...args));
  } catch (error) {
    return { error: String(error) };
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const { api, calls } = JSON.parse(line);
  client ??= new Client({ nodes: api });
  const answers = [];
  for (const call of calls) answers.push(await make(call));
  if (calls.length === 0) {
    await client.close();
    client = changes = undefined;
  }
  console.log(JSON.stringify(answers));
}
