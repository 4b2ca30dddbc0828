// Tests tasks that say what they need, and the operation of a queue, against real nodes. Run `tsc` first.
// `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import test, { after, before } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../dist/node.js";

const [LONG, LIMIT] = [{ leaseMs: 3_600_000 }, { timeout: 600_000 }];
const needs = { gpus: 1 };
const directory = mkdtempSync(join(tmpdir(), "folkmoot-"));
let cluster, urls, host;

before(async () => {
  const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("FOLKMOOT_")));
  const flags = ["--json", "cluster", `--dir=${directory}`, "--nodes=2", "--exit-with-parent"];
  cluster = spawn(process.env.FOLKMOOT_PROGRAM ?? "folkmoot", flags, { env });
  cluster.stderr.resume();
  const [started] = await once(createInterface({ input: cluster.stdout }), "line");
  // The host is the only voter, so a link that flaps cannot take its quorum.
  urls = JSON.parse(started).nodes.map(({ api }) => api).reverse();
  host = new Client({ nodes: urls[1], onWarning() {} });
  await host.capacity.set("node-1", { gpus: 3 });
});

after(async () => {
  await host.close();
  cluster.stdin.end();
  await once(cluster, "exit");
  rmSync(directory, { recursive: true });
});

async function until(holds) {
  while (!(await holds())) await sleep(50);
}

/** Runs a worker during `watch`. */
async function working(queue, handler, options, watch) {
  const stop = new AbortController();
  const worker = queue.work(handler, { ...LONG, ...options, signal: stop.signal });
  await watch().finally(() => stop.abort());
  await worker;
}

test("a plain worker fills its host, and gives all tasks back", LIMIT, async () => {
  const [queue, started] = [host.queue("full"), []];
  for (let n = 0; n < 5; n++) await queue.push(n, { needs, worker: "node-1" });
  const handler = async (task, signal) => void (started.push(task), await once(signal, "abort"));
  await working(queue, handler, {}, async () => {
    await until(() => started.length >= 3);
    assert.equal(await queue.claim({ waitMs: 0 }), undefined);
  });
  assert.deepEqual(started.map((task) => task.requires), Array(3).fill({ needs, worker: "node-1" }));
  for (const { id } of started) {
    await until(async () => (await host.tasks.get(id)).attempts[0].outcome === "given_back");
  }
});

test("tasks without needs run one by one, unless there is a concurrency", LIMIT, async () => {
  const [queue, events] = [host.queue("plain"), []];
  const ids = [await queue.push(null), await host.queue("urgent").push(null, { priority: 1 })];
  const handler = async (task) => void (events.push(task.queue), await sleep(200), events.push("end"));
  await working(queue, handler, { otherQueues: ["urgent"] }, () => Promise.all(ids.map((id) => host.tasks.wait(id))));
  assert.deepEqual(events, ["urgent", "end", "plain", "end"]);

  let count = 0;
  const pair = [await queue.push(null), await queue.push(null)];
  const meet = () => (count++, until(() => count === 2));
  await working(queue, meet, { concurrency: 2 }, () => Promise.all(pair.map((id) => host.tasks.result(id))));
});

test("an attempt fails at its time limit, whether or not the handler heeds its signal", LIMIT, async () => {
  const queue = host.queue("slow");
  const id = await queue.push(null, { needs, timeoutMs: 1_000, maxAttempts: 2, backoffMs: 0 });
  const handler = (task, signal) => (task.attempt === 1 ? once(signal, "abort") : sleep(task.timeoutMs + 100, "late"));
  await working(queue, handler, {}, () => host.tasks.wait(id));
  // The entry of an attempt gets its error a moment after the voters have decided.
  await until(async () => (await host.tasks.get(id)).attempts.every((it) => it.error));
  const { attempts } = await host.tasks.get(id);
  assert.deepEqual(attempts.map((it) => it.error), Array(2).fill("the attempt has reached its time limit of 1000 ms"));
});

test("a queue is paused, resumed and cancelled", LIMIT, async () => {
  const queue = host.queue("operated");
  await queue.pause();
  await queue.push(null);
  assert.equal(await queue.claim({ waitMs: 0 }), undefined);
  await queue.resume();
  assert.ok(await queue.claim(LONG));
  for (const id of ["later-1", "later-2"]) await queue.push(null, { id, delayMs: 30 * 86_400_000 });
  assert.deepEqual(await queue.cancel({ prefix: "later" }), { cancelled: 2, asked: 0 });
  assert.deepEqual(await queue.cancel(), { cancelled: 0, asked: 1 });
});

test("a task is claimed by its id if it fits beside the reservations", LIMIT, async () => {
  await host.capacity.place("node-1", "jobs/a b", { gpus: 2 });
  assert.deepEqual((await host.capacity.get("node-1")).placements.map((it) => it.thing), ["jobs/a b"]);
  const pushed = host.queue("named").push("mine", { id: "named", needs: { gpus: 2 } });
  await assert.rejects(host.tasks.claim("named"), { code: "no-room" });
  await host.capacity.release("node-1", "jobs/a b");
  const task = await host.tasks.claim(await pushed, LONG);
  assert.deepEqual([task.payload, await task.renew()], ["mine", false]);
  await task.complete(7);
  assert.equal(await host.tasks.result("named"), 7);
});

test("a client with several addresses finds the node of the worker's host", LIMIT, async () => {
  const options = { ...LONG, worker: "node-1" };
  const claims = {
    next: (client) => client.queue("far").claim({ ...options, waitMs: 300_000 }),
    far: (client) => client.tasks.claim("far", options),
  };
  for (const [id, claim] of Object.entries(claims)) {
    const client = new Client({ nodes: urls });
    await client.queue("far").push(null, { needs, id });
    await until(() => host.get(`tasks/${id}`));
    await until(() => client.capacity.get("node-1").catch(() => false));
    await until(() => client.get("workers/node-1"));
    await (await claim(client)).complete();
    await client.close();
  }
});
