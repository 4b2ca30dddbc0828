// Tests the writes under a lock against a real node. Run `tsc` first.
// `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import test, { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client as BrowserClient } from "../dist/client.js";
import { Client, LockLost } from "../dist/node.js";

const LONG = { leaseMs: 3_600_000 };
const PROGRAM = process.env.FOLKMOOT_PROGRAM ?? "folkmoot";
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("FOLKMOOT_")));
const directory = mkdtempSync(join(tmpdir(), "folkmoot-"));
const flags = ["--json", "cluster", `--dir=${directory}`, "--nodes=1", "--exit-with-parent"];
const cluster = spawn(PROGRAM, flags, { env, stdio: ["pipe", "pipe", "inherit"] });
const [started] = await once(createInterface({ input: cluster.stdout }), "line");
const nodes = JSON.parse(started).nodes[0].api;

after(async () => {
  cluster.stdin.end();
  await once(cluster, "exit");
  rmSync(directory, { recursive: true });
});

function connect(t) {
  const client = new Client({ nodes });
  t.after(() => client.close());
  return client;
}

/** Returns a client that knows no context, and the marks of each request with which it has written documents. */
function connectBrowser(t) {
  const sent = [];
  async function noting(url, init) {
    const answer = await fetch(url, init);
    // A busy node can make the client repeat an attempt.
    if (answer.ok && init.method !== "GET" && !url.includes("/v1/locks/")) sent.push(init.headers["folkmoot-lock"]);
    return answer;
  }
  const client = new BrowserClient({ nodes }, { fetch: noting, unsent: () => undefined });
  t.after(() => client.close());
  return [client, sent];
}

/** Ends a grant behind the back of its holder. The next holder writes `successor`. */
async function takeOver(t, name, token) {
  const [client] = connectBrowser(t);
  await client.request("DELETE", `/v1/locks/${name}`, { body: { token } });
  await client.lock(name).run((_token, _signal, under) => client.put(`marked/${name}`, { by: "successor" }, { under }));
}

const writerOf = async (client, name) => (await client.get(`marked/${name}`)).fields.by;

for (const [call, write] of Object.entries({
  put: (client, id) => client.put(`marked/${id}`, { by: "former" }),
  update: (client, id) => client.update(`marked/${id}`, (fields) => (fields.by = "former")),
  batch: (client, id) => client.batch([{ op: "delete", collection: "marked", id }]),
  unawaited: (client, id) => void client.put(`marked/${id}`, { by: "former" }).catch(() => {}),
})) {
  test(`a former holder cannot overwrite its successor: ${call}`, async (t) => {
    const client = connect(t);
    async function handle(token, _signal, grant) {
      assert.ok(grant.protectsWrites);
      await takeOver(t, call, token);
      await client.lock("inner").run(() => write(client, call));
    }
    await assert.rejects(client.lock(call).run(handle, LONG), LockLost);
    assert.equal(await writerOf(client, call), "successor");
  });
}

test("a lock that does not protect its writes lets a former holder write", async (t) => {
  const client = connect(t);
  async function handle(token, _signal, grant) {
    assert.deepEqual([grant.protectsWrites, grant.heldLocks], [false, ""]);
    await takeOver(t, "off", token);
    await client.put("marked/off", { by: "former" });
  }
  await client.lock("off").run(handle, { ...LONG, protectWrites: false });
  assert.equal(await writerOf(client, "off"), "former");
});

test("in a browser, the caller names the grant, and only writes under the same locks share a request", async (t) => {
  const [client, sent] = connectBrowser(t);
  await client.lock("a").run((_token, _signal, a) =>
    client.lock("b").run(async (_token, _signal, b) => {
      const grants = [[a, b], [a, b], a, a, undefined, undefined];
      await Promise.all(grants.map((under) => client.incr("marked/shared", "n", 1, { under })));
      assert.deepEqual(sent, [`${a.heldLocks},${b.heldLocks}`, a.heldLocks, undefined]);
    }),
  );
  await assert.rejects(client.put("marked/shared", {}, { under: 7 }), /`under` takes/);
});

test("the release waits for the writes that the handler has queued in any client", async (t) => {
  const [client, other] = [connect(t), connect(t)];
  await other.put("marked/queued", { n: 1 });
  let updated;
  await client.lock("queued").run(() => {
    updated = other.update("marked/queued", (fields) => sleep(200).then(() => fields.n++));
  });
  assert.equal(other.queued, 0);
  assert.deepEqual(await updated, { n: 2 });
});

for (const fails of [false, true]) {
  test(`code that outlives a handler that ${fails ? "has failed is refused" : "has returned can write"}`, async (t) => {
    const [client, name] = [connect(t), `outlived-${fails}`];
    let end, outliving;
    async function outlive() {
      await new Promise((resolve) => (end = resolve));
      await client.put(`marked/${name}`, { by: "task" }).catch(() => {});
      await client.lock(name).run(() => client.put(`marked/${name}-again`, {}));
    }
    function handle() {
      outliving = outlive();
      if (fails) throw new Error("failed");
    }
    await client.lock(name).run(handle).catch(() => {});
    await client.lock(name).run(() => client.put(`marked/${name}`, { by: "successor" }));
    end();
    await outliving;
    assert.equal(await writerOf(client, name), fails ? "successor" : "task");
  });
}

test("a program writes under the locks that it has inherited", async (t) => {
  const client = connect(t);
  process.env.FOLKMOOT_HELD_LOCKS = await client.lock("child").run((_token, _signal, grant) => grant.heldLocks);
  const child = connect(t);
  delete process.env.FOLKMOOT_HELD_LOCKS;
  await client.lock("child").run(() => client.put("marked/child", { by: "successor" }));
  await assert.rejects(child.put("marked/child", { by: "child" }), { code: "not-holder" });
});
