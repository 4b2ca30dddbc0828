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
