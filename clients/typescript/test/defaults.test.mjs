// Tests the end of a client, its paths, cached values and warnings, at a real node. Run `npm run build` first.
// `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { homedir } from "node:os";
import { createInterface } from "node:readline";
import test, { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { Client as Portable } from "../dist/client.js";
import { Client } from "../dist/node.js";
import { caFileOf, targetOf } from "../dist/target.js";

const LIMIT = { timeout: 120_000 };
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("FOLKMOOT_")));
const flags = ["--json", "cluster", "--nodes=1", "--exit-with-parent"];
const cluster = spawn(process.env.FOLKMOOT_PROGRAM ?? "folkmoot", flags, { env, stdio: ["pipe", "pipe", "inherit"] });
const [started] = await once(createInterface({ input: cluster.stdout }), "line");
const nodes = JSON.parse(started).nodes[0].api;
const warnings = [];
const reader = new Client({ nodes, onWarning: (text) => warnings.push(text) });

after(async () => {
  await reader.close();
  cluster.stdin.end();
  await once(cluster, "exit");
});

for (const [name, end] of Object.entries({ close: "close", dispose: Symbol.asyncDispose })) {
  test(`${name} sends the queued writes and updates, and refuses new ones`, LIMIT, async () => {
    const client = new Client({ nodes });
    void client.put(`ends/${name}`, { text: "a" });
    void client.update(`ends/${name}`, (it) => void (it.text += "b"));
    for (let n = 0; n < 300; n++) void client.incr(`ends/${name}`, "n");
    const closed = client[end]();
    await sleep(0);
    await assert.rejects(client.delete(`ends/${name}`), { name: "Unavailable" });
    await closed;
    assert.deepEqual((await reader.get(`ends/${name}`)).fields, { n: 300, text: "ab" });
  });
}

test("close counts the writes that no node has confirmed", LIMIT, async () => {
  let onWrite;
  const received = new Promise((resolve) => (onWrite = resolve));
  async function fetch(url, { signal }) {
    if (url.includes("/v1/ticket")) return Response.json({ ticket: "t" });
    onWrite();
    await once(signal, "abort");
    throw new Error("no answer");
  }
  const options = { nodes: "http://127.0.0.1:1", timeoutMs: 200, failoverWaitMs: 600_000, onWarning() {} };
  const client = new Portable(options, { fetch, unsent: () => undefined });
  const writes = Promise.allSettled([client.put("a/1", {}), client.put("a/2", {}), client.update("a/2", () => {})]);
  await received;
  await assert.rejects(client.close(), { name: "OutcomeUnknown", message: /2 not sent, 1 with an unknown outcome/ });
  assert.deepEqual((await writes).map((it) => it.reason.name), ["OutcomeUnknown", "Unavailable", "Unavailable"]);
  await client.close();
});

test("a program that never closes its client sends its writes before it ends", LIMIT, async () => {
  const script = `const client = new (require("folkmoot-client").Client)({ nodes: "${nodes}" });
    for (let n = 0; n < 100; n++) client.incr("ends/program", "n");`;
  await promisify(execFile)(process.execPath, ["-e", script], { cwd: new URL("..", import.meta.url) });
  assert.deepEqual((await reader.get("ends/program")).fields, { n: 100 });
});

test("a path is expanded, and does not follow the working directory", (t) => {
  const sockets = [`unix:${homedir()}/a.sock`, `unix:${process.cwd()}/b.sock`];
  assert.deepEqual(targetOf(["unix:~/a.sock", "unix:b.sock"]).nodes, sockets);
  assert.equal(caFileOf("~/ca.pem"), `${homedir()}/ca.pem`);
  for (const [name, value] of Object.entries({ FOLKMOOT_CA_FILE: "ca.pem", FOLKMOOT_API: "unix:a.sock" })) {
    process.env[name] = value;
    t.after(() => delete process.env[name]);
    assert.throws(() => new Client(), new RegExp(`${name} needs an absolute path`));
  }
});

test("a miss returns what a hit will", LIMIT, async () => {
  const cache = reader.cache("same");
  const cases = [
    [{ on: new Date(0), gone: undefined, n: 1n }, { n: 1, on: "1970-01-01T00:00:00.000Z" }],
    [undefined, null],
  ];
  for (const [key, [value, expected]] of cases.entries()) {
    const miss = await cache.getOrCompute(`${key}`, async () => value);
    const hit = await cache.getOrCompute(`${key}`, assert.fail);
    assert.deepEqual([miss, hit, JSON.stringify(miss)], [expected, expected, JSON.stringify(hit)]);
  }
  await assert.rejects(cache.getOrCompute("large", async () => 2n ** 64n), /64 bits/);
});

test("a subscription shows the expired fields of a document", LIMIT, async () => {
  await reader.schemas.put("beats", { fields: { beat: { type: "lww", ttl_ms: 1_000 } } });
  await reader.put("beats/elm", { beat: true });
  while (!(await reader.get("beats/elm")).expired_fields) await sleep(50);
  const changes = reader.subscribe("beats");
  assert.deepEqual((await changes.next()).value.document.expired_fields, ["beat"]);
  await changes.return();
});

test("find tells of a document that the filter fails for", LIMIT, async () => {
  await reader.put("priced/odd", { price: "high" });
  assert.ok((await reader.find("priced", { where: "price * 2 > 20" }).next()).done);
  assert.match(warnings.join(), /odd/);
});
