// Tests `update`, `incr`, `add` and `remove` against two real nodes. Run `tsc` first.
// `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import test, { after } from "node:test";
import { promisify } from "node:util";

import { Client } from "../dist/client.js";

const UPDATE = "application/vnd.folkmoot.update+json";
const PROGRAM = process.env.FOLKMOOT_PROGRAM ?? "folkmoot";
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("FOLKMOOT_")));
const directory = mkdtempSync(join(tmpdir(), "folkmoot-"));
const flags = ["--json", "cluster", `--dir=${directory}`, "--nodes=2", "--exit-with-parent"];
const cluster = spawn(PROGRAM, flags, { env, stdio: ["pipe", "pipe", "inherit"] });
const [started] = await once(createInterface({ input: cluster.stdout }), "line");
const urls = JSON.parse(started).nodes.map((node) => node.api);
const command = (...words) => promisify(execFile)(PROGRAM, ["cluster", `--dir=${directory}`, ...words], { env });

after(async () => {
  cluster.stdin.end();
  await once(cluster, "exit");
  rmSync(directory, { recursive: true });
});

/** Returns a client, and the patches that it has sent. */
function connect(t, { node = 0, ...options } = {}) {
  const patches = [];
  function noting(url, init) {
    const media = init.headers["content-type"];
    if (init.method === "PATCH") patches.push({ media, steps: JSON.parse(new TextDecoder().decode(init.body)) });
    return fetch(url, init);
  }
  const client = new Client({ nodes: urls[node], ...options }, { fetch: noting, unsent: () => undefined });
  t.after(() => client.close());
  return [client, patches];
}

// JavaScript can hold neither 20.0 nor every integer. So these two spell a number as a string, such as "#20.0".

async function putExactly(path, value) {
  const body = JSON.stringify(value).replace(/"#([^"]+)"/g, "$1");
  const answer = await fetch(urls[0] + path, { method: "PUT", headers: { "content-type": "application/json" }, body });
  assert.ok(answer.ok, await answer.text());
}

async function getExactly(name, node = 0) {
  const answer = await fetch(`${urls[node]}/v1/docs/${name}`);
  const tokens = /"(\\.|[^"\\])*"|-?\d[\d.eE+-]*/g;
  const text = (await answer.text()).replace(tokens, (it) => (it[0] === '"' ? it : `"#${it}"`));
  const { fields, siblings } = JSON.parse(text);
  return { fields, siblings, etag: answer.headers.get("etag") };
}

function gate() {
  let open;
  const opened = new Promise((resolve) => (open = resolve));
  return { open, opened };
}

test("an update sends only the difference", async (t) => {
  const [client, patches] = connect(t);
  const date = "1970-01-01T00:00:00.000Z";
  const env = { "a/~": "#0", ["__proto__"]: { x: "#1" } };
  const fields = { env, big: "#9007199254740993", date, list: [{ a: "#1", b: "#2" }], price: "#20.0" };
  const cases = [
    [() => {}, []],
    [(it) => ({ ...it, unset: undefined }), []],
    [(it) => (it.date = new Date(0)), []],
    [(it) => Object.assign(it, { price: 20n, list: [{ b: 2, a: 1 }] }), []],
    [(it) => (it.price = true), [["add", "/price", true]]],
    [(it) => (it.price = undefined), [["remove", "/price"]]],
    [(it) => (it.env["a/~"] = null), [["add", "/env/a~1~0", null]]],
    [(it) => (it.env["__proto__"].x = 2), [["add", "/env/__proto__/x", 2]]],
    [(it) => delete it.env["__proto__"], [["remove", "/env/__proto__"]]],
    [(it) => (it.env.constructor = {}), [["add", "/env/constructor", {}]]],
    [(it) => it.list.pop(), [["add", "/list", []]]],
    [(it) => (it.list.pop(), { ...it, price: 1 }), [["add", "/list", []], ["add", "/price", 1]]],
  ];
  for (const [change, steps] of cases) {
    await putExactly("/v1/docs/differences/a", fields);
    await client.update("differences/a", change);
    const sent = patches.splice(0);
    assert.deepEqual(sent[0]?.steps.map(Object.values), steps.length ? steps : undefined, String(change));
    assert.equal(sent[0]?.media, steps.length ? UPDATE : undefined);
  }
  await client.update("differences/a", (it) => it.big++);
  assert.equal((await getExactly("differences/a")).fields.big, "#9007199254740994");
});

test("a doubtful result writes nothing", async (t) => {
  const [client, patches] = connect(t);
  await client.put("doubts/a", { name: "ada", visits: 1 });
  const cases = [
    [(it) => ({ visits: it.visits + 1 }), /without the field `name`/],
    [(it) => ({ ...it, name: undefined }), /without the field `name`/],
    [() => ({}), /without the field `name`/],
    [() => new Date(), /other than a document/],
    [(it) => [{ ...it }, it.visits++][0], /only one/],
    [(it) => (it.visits = NaN), /cannot hold NaN/],
  ];
  for (const [change, words] of cases) await assert.rejects(client.update("doubts/a", change), words);
  assert.deepEqual([patches, client.queued], [[], 0]);
});

test("an update refuses to change a counter", async (t) => {
  const [client] = connect(t);
  await client.incr("posts/a", "likes");
  await assert.rejects(client.update("posts/a", (it) => it.likes++), { code: "does-not-fit", message: /incr/ });
  assert.deepEqual(await client.update("posts/a", (it) => (it.text = "kept")), { likes: 1, text: "kept" });
});

test("writes of one document keep their order around updates", async (t) => {
  const [client] = connect(t);
  const seen = [];
  const count = () => client.update("ordered/a:1", (it) => seen.push(it.n++));
  const writes = [{ op: "put", collection: "ordered", id: "a:1", fields: { n: 200 } }];
  void client.put("ordered/a:1", { n: 0 });
  for (let n = 0; n < 30; n++) void count();
  void client.patch("ordered/a:1", { n: 100 }, { priority: "urgent" });
  void count();
  void client.write("POST", "/v1/batch", { body: { writes } });
  void count();
  assert.equal(client.queued, 35);
  await client.flush();
  assert.deepEqual([seen, client.queued], [[...Array(30).keys(), 100, 200], 0]);
});

test("a slow function holds up only its document, and closing fails the writes behind it", async (t) => {
  const [client] = connect(t, { queueMax: 2 });
  await client.put("slow/a", { n: 0 });
  const running = gate();
  const closed = gate();
  const slow = client.update("slow/a", (it) => (running.open(), closed.opened.then(() => it.n++)));
  const behind = assert.rejects(client.delete("slow/a"), { name: "Unavailable" });
  await assert.rejects(client.delete("slow/a"), { name: "QueueFull" });
  await running.opened;
  await client.put("slow/b", {});
  await assert.rejects(client.close(), /2 not sent/);
  await behind;
  closed.open();
  await assert.rejects(slow, { name: "Unavailable" });
  assert.deepEqual((await getExactly("slow/a")).fields, { n: "#0" });
});

const skip = !process.getBuiltinModule && "this version of Node cannot tell where a call comes from";

test("two functions can update the document of each other", { skip }, async (t) => {
  const [client] = connect(t);
  const names = ["crossed/a", "crossed/b"];
  const visitors = new Set();
  const bothRun = gate();
  const visit = (own, other) =>
    client.update(own, async (it) => {
      if (!visitors.has(own)) {
        if (visitors.add(own).size === 2) bothRun.open();
        await bothRun.opened;
        await client.update(other, (it) => (it.visited = true));
        await client.patch(own, { patched: true });
        await client.flush();
      }
      it.done = true;
    });
  await Promise.all(names.map((name) => client.put(name, {})));
  await Promise.all([visit(names[0], names[1]), visit(names[1], names[0])]);
  for (const name of names) {
    assert.deepEqual((await client.get(name)).fields, { visited: true, patched: true, done: true });
  }
});

test("the next holder of a lock sees an update that nobody awaited", async (t) => {
  const [client] = connect(t);
  await client.put("released/a", { n: 0 });
  await client.lock("released").run(() => void client.update("released/a", (it) => it.n++));
  assert.deepEqual([client.queued, (await client.get("released/a")).fields], [0, { n: 1 }]);
});

/** Makes schemas and documents from a seed. Each declared field has the name of its type. */
function randomDocuments(seed) {
  const numbers = ["20.0", "0.1", "1e300", "1", "9007199254740993", "18446744073709551615"].map((it) => `#${it}`);
  const scalars = [...numbers, true, null, ""];
  const keys = ["a", "b", "a/b", "~1", "a.b", "0", "-", "é", "__proto__", "constructor", "toJSON"];
  const below = (limit) => (seed = (seed * 48_271) % 2_147_483_647) % limit;
  const sample = ([...rest], count) => Array.from({ length: count }, () => rest.splice(below(rest.length), 1)[0]);
  const object = (depth) => Object.fromEntries(sample(keys, 1 + below(3)).map((key) => [key, value(depth - 1)]));
  const list = (depth) => Array.from({ length: below(3) }, () => value(depth - 1));
  const scalar = () => scalars[below(scalars.length)];
  const value = (depth) => [scalar, list, object][depth && below(3)](depth);
  function next() {
    const orset = sample(["x", "#7", "#2.5", "#9007199254740993"], 3);
    const whole = { mv: value(2), lww: object(2), pncounter: "#9007199254740993" };
    const declared = sample(Object.entries({ orset, map: object(3), json: object(3), text: "some text", ...whole }), 4);
    const types = Object.fromEntries(declared.map(([type]) => [type, { type }]));
    const schema = { fields: { ...types, preset: { type: "contested", default: "#20.0" } } };
    return { schema, fields: { price: "#20.0", plain: value(2), nested: object(3), ...Object.fromEntries(declared) } };
  }
  return { next, below };
}

/** Leaves out the counter, and the types that declare one value for the whole field. */
function leaves(value, path = []) {
  if (["mv", "lww", "pncounter"].includes(path[0])) return [];
  if (typeof value !== "object" || value === null || Array.isArray(value)) return [path];
  return Object.entries(value).flatMap(([key, inner]) => leaves(inner, [...path, key]));
}

function assign(fields, path, word) {
  const parent = path.slice(0, -1).reduce((object, key) => object[key], fields);
  parent[path.at(-1)] = path[0] === "orset" ? [word] : word;
}

test("an update of a random document changes only its leaf", async (t) => {
  const sides = [connect(t), connect(t, { node: 1 })];
  const [first, patches] = sides[0];
  const random = randomDocuments(1);
  const expected = new Map();
  for (let number = 0; number < 25; number++) {
    const name = `random${number}/a`;
    const { schema, fields } = random.next();
    await putExactly(`/v1/schemas/random${number}`, schema);
    await putExactly(`/v1/docs/${name}`, fields);
    const before = await getExactly(name);
    await first.update(name, number % 2 ? structuredClone : () => {});
    assert.deepEqual([await getExactly(name), patches], [before, []], name);
    expected.set(name, before.fields);
  }
  await command("settle");

  await command("cut", "node-1");
  try {
    for (const [name, fields] of expected) {
      // Neighbours are often in the same nested object.
      const all = leaves(fields);
      const at = random.below(all.length - 1);
      // Anything else that the later update wrote would overrule the earlier one.
      for (const [node, path] of all.slice(at, at + 2).entries()) {
        const local = (await getExactly(name, node)).fields;
        const change = (it) => assign(it, path, `side ${node}`);
        await sides[node][0].update(name, change);
        [local, fields].forEach(change);
        assert.deepEqual((await getExactly(name, node)).fields, local);
      }
    }
  } finally {
    await command("heal");
  }
  await command("settle");

  for (const [name, fields] of expected) {
    const merged = await getExactly(name);
    assert.deepEqual([name, merged.fields, merged.siblings], [name, fields, {}]);
  }
});

test("increments and elements merge", async (t) => {
  const [ash] = connect(t);
  const [oak] = connect(t, { node: 1 });
  const old = ["old", null, [1, 2]];
  await assert.rejects(ash.remove("stats/a", "tags", "old"), { code: "not-found" });
  await assert.rejects(ash.incr("stats/a", "visits", { key: "home" }), /an integer/);
  await assert.rejects(ash.add("stats/a", "tags"), /a field and a value/);
  for (const element of old) await ash.add("stats/a", "tags", element);
  await command("settle");
  await command("cut", "node-1");
  for (const [name, client] of Object.entries({ ash, oak })) {
    await client.incr("stats/a", "visits");
    await client.incr("stats/b", "by_page", -5, { key: "home" });
    await client.add("stats/a", "tags", name);
  }
  for (const element of old) await oak.remove("stats/a", "tags", element);
  await command("heal");
  await command("settle");
  assert.deepEqual((await ash.get("stats/a")).fields, { visits: 2, tags: ["ash", "oak"] });
  assert.deepEqual((await ash.get("stats/b")).fields, { by_page: { home: -10 } });
});
