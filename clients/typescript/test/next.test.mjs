// Tests that pushes share requests, and that a report claims the next task, against a real node. Run `tsc` first.
// `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import test, { after, before } from "node:test";

import { Client } from "../dist/client.js";

const [LONG, LIMIT] = [{ leaseMs: 3_600_000 }, { timeout: 120_000 }];
const directory = mkdtempSync(join(tmpdir(), "folkmoot-"));
const upTo = (count) => [...Array(count).keys()];
let cluster, url;

before(async () => {
  const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("FOLKMOOT_")));
  const flags = ["--json", "cluster", `--dir=${directory}`, "--nodes=1", "--exit-with-parent"];
  cluster = spawn(process.env.FOLKMOOT_PROGRAM ?? "folkmoot", flags, { env });
  cluster.stderr.resume();
  const [started] = await once(createInterface({ input: cluster.stdout }), "line");
  url = JSON.parse(started).nodes[0].api;
});

after(async () => {
  cluster.stdin.end();
  await once(cluster, "exit");
  rmSync(directory, { recursive: true });
});

/** `onReport` gets the path and the answer of each report before the client does. */
function open(t, onReport) {
  const paths = [];
  async function send(address, init) {
    const { pathname } = new URL(address);
    paths.push(pathname);
    const response = await fetch(address, init);
    if (/\/(complete|fail)$/.test(pathname)) onReport?.(pathname, await response.clone().json());
    return response;
  }
  const client = new Client({ nodes: url, onWarning() {} }, { fetch: send, unsent: () => undefined });
  t.after(() => client.close());
  return { client, paths };
}

/** Pushes tasks and runs them. Checks that each runs once, except the task 2, which fails once. */
async function workOff(client, name, count, options) {
  const [queue, runs, stop] = [client.queue(name), [], new AbortController()];
  function handle({ payload, attempt }) {
    runs.push(`${payload} ${attempt}`);
    if (runs.at(-1) === "2 1") throw new Error("not yet");
    return payload;
  }
  const ids = await Promise.all(upTo(count).map((n) => queue.push(n, { backoffMs: 1 })));
  const worker = queue.work(handle, { ...LONG, ...options, signal: stop.signal });
  assert.deepEqual(await Promise.all(ids.map((id) => client.tasks.result(id))), upTo(count));
  stop.abort();
  await worker;
  assert.deepEqual(runs.sort(), [...upTo(count).map((n) => `${n} 1`), "2 2"].sort());
}

for (const concurrency of [undefined, 3]) {
  test(`a task costs one request with the concurrency ${concurrency}`, LIMIT, async (t) => {
    const { client, paths } = open(t);
    await workOff(client, `busy-${concurrency}`, 40, { concurrency });
    assert.ok(paths.filter((it) => it.endsWith("/claim")).length <= 10, paths.join());
  });
}

test("a repeated report gets the same task", LIMIT, async (t) => {
  const lost = new Map();
  const { client } = open(t, (path, { next }) => {
    if (lost.has(path)) return;
    lost.set(path, next);
    throw new Error("the answer is lost");
  });
  await workOff(client, "repeated", 5);
  assert.ok([...lost.values()].filter(Boolean).length >= 4);
});

for (const isAnswered of [true, false]) {
  test(`a stop during ${isAnswered ? "a" : "a repeated"} report gives the next task back`, LIMIT, async (t) => {
    const [runs, claimed, stop] = [[], [], new AbortController()];
    const { client } = open(t, (_, { next }) => {
      if (stop.signal.aborted) return;
      claimed.push(next.task.id);
      stop.abort();
      if (!isAnswered) throw new Error("the answer is lost");
    });
    const queue = client.queue(`stopped-${isAnswered}`);
    const ids = [await queue.push(0), await queue.push(1)];
    await queue.work((task) => runs.push(task.payload), { ...LONG, signal: stop.signal });
    const tasks = await Promise.all(ids.map((id) => client.tasks.get(id)));
    assert.deepEqual([runs, claimed], [[0], [ids[1]]]);
    assert.deepEqual(tasks.map(({ state, attempt }) => `${state} ${attempt}`), ["done 1", "pending 0"]);
  });
}

test("a report claims nothing at an old node, or after a task with needs", LIMIT, async () => {
  async function asksForNext(members) {
    const [reports, stop] = [[], new AbortController()];
    async function send(address, { body }) {
      if (!address.endsWith("/complete")) return Response.json({ token: 7, task: { id: "t", ...members } });
      reports.push(await new Response(body).json());
      stop.abort();
      return Response.json({});
    }
    const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch: send });
    await client.queue("q").work(() => {}, { concurrency: 1, signal: stop.signal });
    return reports.map((it) => "next" in it);
  }
  const tasks = [{ attempt_id: "a" }, {}, { attempt_id: "a", requires: { needs: { gpus: 1 } } }];
  assert.deepEqual(await Promise.all(tasks.map(asksForNext)), [[true], [false], [false]]);
});

test("shared pushes and messages get their own results", LIMIT, async (t) => {
  const { client, paths } = open(t);
  const ids = upTo(41).map((n) => `own-${n === 20 ? 7 : n}`);
  const pushes = ids.map((id, n) => client.queue("own").push(n, { id }).catch((error) => error.code));
  const sends = upTo(40).map((n) => client.send("ash", n, { id: `m${n}` }));
  assert.deepEqual(await Promise.all(pushes), ids.with(20, "precondition-failed"));
  assert.deepEqual(await Promise.all(sends), upTo(40).map((n) => ({ id: `m${n}`, dropped: [] })));
  assert.ok(paths.length <= 10, paths.join());
  assert.equal((await client.tasks.get("own-7")).payload, 7);
});
