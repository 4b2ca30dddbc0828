// Tests workers without a quorum, against real and fake nodes. Run `tsc` first.
// `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { Client as BrowserClient } from "../dist/client.js";
import { Client } from "../dist/node.js";

const [LONG, LIMIT] = [{ leaseMs: 3_600_000 }, { timeout: 600_000 }];
const PROGRAM = process.env.FOLKMOOT_PROGRAM ?? "folkmoot";
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("FOLKMOOT_")));

async function until(holds) {
  while (!(await holds())) await sleep(50);
}

const count = (warnings, text) => warnings.filter((it) => it.includes(text)).length;

/** Starts three nodes. Returns clients of the first two, and a function that runs a command of `folkmoot cluster`. */
async function startCluster(t, warnings) {
  const directory = mkdtempSync(join(tmpdir(), "folkmoot-"));
  const flags = ["--json", "cluster", `--dir=${directory}`];
  const cluster = spawn(PROGRAM, [...flags, "--nodes=3", "--exit-with-parent"], { env });
  cluster.stderr.resume();
  const [started] = await once(createInterface({ input: cluster.stdout }), "line");
  const onWarning = (text) => warnings.push(text);
  const [site, other] = JSON.parse(started).nodes.map(({ api }) => new Client({ nodes: api, onWarning }));
  t.after(async () => {
    await Promise.allSettled([site.close(), other.close()]);
    cluster.stdin.end();
    await once(cluster, "exit");
    rmSync(directory, { recursive: true });
  });
  return { site, other, command: (...words) => promisify(execFile)(PROGRAM, [...flags, ...words], { env }) };
}

test("a plain worker goes on through a partition", LIMIT, async (t) => {
  const [warnings, seen] = [[], []];
  const { site, other, command } = await startCluster(t, warnings);
  const queue = site.queue("q");
  await queue.push("ordinary");
  const ordinary = await queue.claim(LONG);
  await queue.setOffline();

  await command("cut", "node-1");
  await until(async () => !(await site.request("GET", "/v1/voters")).quorum);
  await ordinary.complete("saved");
  assert.deepEqual([ordinary.offline, ordinary.provisional], [false, true]);

  await site.queue("slow").push(null, { offline: true });
  const waiting = await queue.push(0, { offline: false });
  const ids = await Promise.all([1, 2, 3].map((n) => queue.push(n)));
  void queue.work((task) => (seen.push([task.token, task.offline, task.provisional]), task.payload * 2), LONG);
  assert.deepEqual(await Promise.all(ids.map((id) => site.tasks.result(id))), [2, 4, 6]);
  assert.deepEqual(seen, Array(3).fill([0, true, true]));
  assert.equal((await site.tasks.wait(ids[0])).provisional, true);
  assert.equal((await site.tasks.get(waiting)).state, "pending");
  assert.ok(count(warnings, "is provisional"));
  const slow = await site.queue("slow").claim(LONG);
  assert.deepEqual([slow.token, slow.attempts.map((it) => it.outcome)], [0, ["running"]]);
  assert.equal(count(warnings, "working offline"), 1);

  await command("heal");
  for (const id of [ordinary.id, waiting, ...ids, slow.id]) await until(() => other.get(`tasks/${id}`));
  assert.deepEqual([await other.tasks.result(ordinary.id), await other.tasks.result(waiting)], ["saved", 0]);
  await until(async () => (await slow.renew(), !slow.provisional));
  assert.ok(slow.token > 0);
  await slow.complete("late");
  for (const id of [...ids, slow.id]) {
    await until(async () => !(await other.tasks.wait(id)).provisional);
    await until(async () => (await other.tasks.get(id)).attempts.length);
    const { state, attempts } = await other.tasks.get(id);
    assert.deepEqual([state, attempts.length], ["done", 1]);
  }
  assert.ok(count(warnings, "back online"));
});

/** Nodes that are `cut` off from the voters, that `hang`, have a `quorum`, or refuse with another code. */
function fake(t, ...states) {
  const [sent, bodies, warnings] = [[], [], []];
  async function fetch(url, { headers, body, signal }) {
    const { port, pathname } = new URL(url);
    const [state, allows] = [states[port - 1], "folkmoot-provisional" in headers];
    if (body) sent.push([port - 1, allows]);
    if (body) bodies.push(await new Response(body).json());
    if (state === "hang") throw signal.aborted || (await once(signal, "abort"));
    if (pathname === "/healthz") return Response.json({});
    if (state !== "quorum" && !(state === "cut" && allows)) {
      const code = state === "cut" ? "no-quorum" : state;
      return Response.json({ type: `urn:folkmoot:problem:${code}` }, { status: code === "not-holder" ? 409 : 503 });
    }
    const mark = { provisional: state === "cut" };
    const claim = { task: { id: "t", attempt_id: "a", offline: true, ...mark } };
    return Response.json({ token: state === "cut" ? 0 : 7, ...(pathname.startsWith("/v1/queues/") ? claim : mark) });
  }
  const nodes = states.map((_, index) => `http://127.0.0.1:${index + 1}`);
  const client = new BrowserClient({ nodes, onWarning: (it) => warnings.push(it) }, { fetch, unsent: () => undefined });
  t.after(() => client.close());
  // The search for a quorum is due only when the test moves the clock.
  const clock = { ms: performance.now() };
  t.mock.method(performance, "now", () => clock.ms);
  return { queue: client.queue("q"), states, bodies, warnings, clock, take: () => sent.splice(0) };
}

test("a node with a quorum is preferred", LIMIT, async (t) => {
  const { queue, take } = fake(t, "cut", "hang", "quorum");
  assert.equal((await queue.claim()).token, 7);
  assert.deepEqual(take(), [[0, false], [2, false]]);
});

test("only the first task waits for the other nodes", LIMIT, async (t) => {
  const { queue, take, bodies, warnings } = fake(t, "behind", "hang", "cut", "hang");
  let task = await queue.claim();
  assert.deepEqual(take(), [[0, false], [2, false], [2, true]]);
  for (let n = 0; n < 3; n++) {
    await task.renew();
    await task.complete(n);
    task = await queue.claim();
  }
  assert.deepEqual(take(), Array(9).fill([2, true]));
  assert.deepEqual(bodies.at(-2), { token: 0, attempt_id: "a", result: 2 });
  assert.equal(count(warnings, "working offline"), 1);
});

test("an offline worker finds a quorum, but leaves its claim at its node", LIMIT, async (t) => {
  const { queue, take, states, bodies, warnings, clock } = fake(t, "cut", "hang", "cut");
  const task = await queue.claim();
  take();
  states[2] = "quorum";
  clock.ms += 5_000;
  assert.equal((await queue.claim()).token, 7);
  await task.renew();
  assert.deepEqual([take(), task.token, task.provisional], [[[0, false], [2, false], [0, true]], 0, true]);

  states[0] = "quorum";
  await task.renew();
  await task.complete();
  assert.deepEqual([task.token, task.provisional, bodies.at(-1).token], [7, false, 7]);
  assert.deepEqual([count(warnings, "working offline"), count(warnings, "back online")], [1, 1]);
});

test("only its own node can deny a provisional claim at once", LIMIT, async (t) => {
  const { queue, take, states } = fake(t, "cut", "cut");
  const [task, lost] = [await queue.claim(LONG), await queue.claim(LONG)];
  take();
  states.splice(0, 2, "shutting-down", "not-holder");
  const report = task.complete();
  await until(() => take().some(([node]) => node === 1));
  states[0] = "cut";
  await report;

  states[0] = "not-holder";
  await assert.rejects(lost.renew(), { code: "not-holder" });
});

test("the clock does not stop an offline task", LIMIT, async (t) => {
  const { queue, take, bodies, clock } = fake(t, "cut");
  const stop = new AbortController();
  async function handle(_, signal) {
    take();
    clock.ms += 10 * LONG.leaseMs;
    await until(() => signal.aborted || take().length);
    const outcome = signal.aborted ? "stopped" : "finished";
    stop.abort();
    return outcome;
  }
  await queue.work(handle, { ...LONG, signal: stop.signal });
  assert.equal(bodies.at(-1).result, "finished");
});
