// Tests the URLs of nodes, the token, the clock and the JSON of requests. Run `tsc` first.

import assert from "node:assert/strict";
import test from "node:test";

import { Client as Portable } from "../dist/client.js";
import { Client, Unavailable } from "../dist/node.js";
import { Session } from "../dist/retry.js";
import { changes } from "../dist/subscription.js";

test("an error names the part of a URL that is wrong", () => {
  assert.throws(() => new Client({ nodes: "http://999.1.1.1/" }), /invalid host or port/);
  assert.throws(() => new Client({ nodes: "127.0.0.1:7117" }), /must look like/);
});

test("an empty token is refused", (t) => {
  assert.throws(() => new Client({ token: "\n" }), /empty/);
  process.env.FOLKMOOT_TOKEN = "";
  t.after(() => delete process.env.FOLKMOOT_TOKEN);
  assert.throws(() => new Client(), /empty/);
});

for (const method of ["request", "write"]) {
  test(`${method} forgets the clock only after each node has failed`, async () => {
    let down = [];
    async function fetch(url, { headers }) {
      const node = Number(new URL(url).port);
      if (down.includes(node)) throw new Error("down");
      if (url.includes("/v1/ticket")) return Response.json({ ticket: "t" });
      if (node !== 1 && headers["folkmoot-clock"]) return Response.json({ type: "behind" }, { status: 503 });
      return Response.json(node, { headers: { "folkmoot-clock": "new" } });
    }
    const nodes = [1, 2, 3, 4].map((port) => `http://127.0.0.1:${port}`);
    const options = { nodes, failoverWaitMs: 0, staleReads: true, onWarning() {} };
    const client = new Portable(options, { fetch, unsent: () => new Unavailable("down") });
    await client.write("POST", "/x");
    // A round without an answer keeps the clock. The next request starts at the second node.
    down = [1, 2, 3, 4];
    await assert.rejects(client.request("GET", "/x"), Unavailable);
    down = [];
    assert.equal(await client[method]("POST", "/x"), 1);
    down = [1];
    assert.notEqual(await client[method]("POST", "/x"), 1);
    await client.close();
  });
}

test("lost writes do not take along what another call has written", () => {
  // Each clock names one write: the lost one, the one before it, and one at another node.
  const [lost, surviving, written] = ["AQEAAAAAEw", "AQEAAAAACw", "AQIAAAAAAw"];
  const session = new Session(0, false);
  session.advance(undefined, lost);
  session.advance(undefined, written);
  session.giveUpLost(lost, surviving);
  assert.equal(session.clock, "AQEAAAAACwIAAAAAAw");
});

/** A client whose node answers with `text`, and the bodies that the node gets. */
function answering(text) {
  const sent = [];
  async function fetch(url, { body }) {
    if (url.includes("/v1/ticket")) return Response.json({ ticket: "t" });
    if (body) sent.push(await new Response(body).text());
    return new Response(text, { headers: { "content-type": "application/json" } });
  }
  return [new Portable({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined }), sent];
}

test("a get and a put keep each number", async () => {
  const numbers = "9007199254740991,9007199254740992,-9223372036854775807,1.152921504606847e+18,0.12345678901234568";
  const text = `{"a\\\\":[${numbers}],"b":"\\":1688275058533285124","c":1688275058533285124}`;
  const [client, sent] = answering(`{"fields":${text}}`);
  const { fields } = await client.get("things/a");
  assert.deepEqual(fields["a\\"].slice(0, 4), [2 ** 53 - 1, 2n ** 53n, 1n - 2n ** 63n, 2 ** 60]);
  await client.put("things/a", fields);
  assert.deepEqual(sent, [text]);
});

test("a subscription reports a change of a large integer", async () => {
  const events = [0n, 0n, 1n].map((low) => ({ event: "update", id: "a", fields: { n: 2n ** 60n + low } }));
  const seen = [];
  for await (const { event } of changes(events)) seen.push(event);
  assert.deepEqual(seen, ["enter", "update"]);
});

test("a value that JSON would turn into null or {} is refused", async () => {
  const [client, sent] = answering("{}");
  for (const limit of [NaN, -Infinity, new Date(NaN), new Map([[1, 2]]), new Set([1])]) {
    await assert.rejects(client.patch("things/a", { nested: { limit } }), /JSON cannot hold .*"limit"/);
  }
  assert.deepEqual(sent, []);
});

// The status, the code, the member `applied`, the result of a write, and its attempts at two nodes.
const PROBLEMS = [
  [507, "memory-full", undefined, "Refused", 2],
  [507, "storage-full", false, "Refused", 2],
  [500, "storage", false, "Refused", 2],
  [503, "fenced", undefined, "Refused", 2],
  [502, "no-embeddings", undefined, "Refused", 2],
  [422, "does-not-fit", undefined, "Refused", 1],
  [507, "storage-full", true, "OutcomeUnknown", 1],
  [504, "not-replicated", undefined, "OutcomeUnknown", 1],
  [500, "internal", undefined, "OutcomeUnknown", 2],
];

for (const [status, code, applied, name, expected] of PROBLEMS) {
  test(`a write that gets ${code} (applied: ${applied}) ends without a pause`, async () => {
    let attempts = 0;
    async function fetch(url) {
      if (url.includes("/v1/ticket")) return Response.json({ ticket: "t" });
      attempts++;
      return Response.json({ type: `urn:folkmoot:problem:${code}`, applied }, { status });
    }
    const nodes = ["http://127.0.0.1:1", "http://127.0.0.1:2"];
    const client = new Portable({ nodes, onWarning: assert.fail }, { fetch });
    await assert.rejects(client.put("a/b", {}), { name });
    assert.equal(attempts, expected);
  });
}
