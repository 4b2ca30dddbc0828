// Tests the options of a write. Run `tsc` first.

import assert from "node:assert/strict";
import test from "node:test";

import { Client } from "../dist/client.js";

test("a put and a patch send the option `diff` only if it is given", async (t) => {
  const writes = [];
  async function fetch(url, { method }) {
    const { pathname, searchParams } = new URL(url);
    if (pathname.startsWith("/v1/docs/")) writes.push([method, searchParams.get("diff")]);
    return Response.json({ ticket: "t", dot: null, clock: "", durability: "local" });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
  t.after(() => client.close());
  for (const options of [{ diff: true }, {}]) {
    await client.put("a/b", { n: 1 }, options);
    await client.patch("a/b", { n: 1 }, options);
  }
  assert.deepEqual(writes, [["PUT", "true"], ["PATCH", "true"], ["PUT", null], ["PATCH", null]]);
});

/** A client whose node shows one document without an ETag, and the bodies of the writes that it gets. */
function withoutEtags(t) {
  const bodies = [];
  async function fetch(url, { method, body }) {
    if (/\/v1\/(docs|batch)/.test(url)) {
      if (method === "GET") return Response.json({ collection: "a", id: "b", fields: {}, siblings: {} });
      bodies.push(JSON.parse(new TextDecoder().decode(body)));
    }
    return Response.json({ ticket: "t", dot: null, clock: "", durability: "local" });
  }
  const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
  t.after(() => client.close());
  return { client, bodies };
}

test("the etag of a document that has none is refused as a condition", async (t) => {
  const { client, bodies } = withoutEtags(t);
  const { etag } = await client.get("a/b", { at: "-1h" });
  await assert.rejects(client.put("a/b", {}, { ifMatch: etag }), /`ifMatch` is empty/);
  await assert.rejects(client.incr("a/b", "n", 1, { ifMatch: etag }), /`ifMatch` is empty/);
  for (const if_match of [etag, null]) {
    await assert.rejects(client.batch([{ op: "delete", collection: "a", id: "b", if_match }]), /`if_match` is empty/);
  }
  await client.put("a/b", { n: 1 }, { ifMatch: undefined });
  assert.deepEqual(bodies, [{ n: 1 }]);
});

test("a splice says that it counts as JavaScript does", async (t) => {
  const { client, bodies } = withoutEtags(t);
  await client.splice("a/b", "body", "😀 roof".indexOf("roof"), 4, "door");
  await assert.rejects(client.splice("a/b", "body", "😀".indexOf("roof"), 4), TypeError);
  assert.deepEqual(bodies, [[{ field: "body", splice: { at: 3, delete: 4, insert: "door", unit: "utf-16" } }]]);
});

test("an operation that is written by hand counts as JavaScript does, unless it names a unit", async (t) => {
  const { client, bodies } = withoutEtags(t);
  const counted = { field: "body", splice: { at: 2, unit: "code-points" } };
  const ops = [{ field: "body", splice: { at: 3 } }, counted];
  const sent = [{ field: "body", splice: { at: 3, unit: "utf-16" } }, counted];
  await client.patch("a/b", ops);
  await client.batch([{ op: "patch", collection: "a", id: "b", ops }]);
  assert.deepEqual(bodies, [sent, { writes: [{ op: "patch", collection: "a", id: "b", ops: sent }] }]);
});
