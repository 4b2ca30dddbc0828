// Tests the clocks that a holder sends, and the functions of updates. Run `tsc` first.

import assert from "node:assert/strict";
import test from "node:test";

import { Client } from "../dist/client.js";
import { merge } from "../dist/token.js";

const token = (kind, ...entries) =>
  Buffer.from([kind, ...entries.flatMap(([key, ...digits]) => [key, 0, 0, 0, 255, ...digits])]).toString("base64url");

test("a merged token has the later write of each replica, and remembers which are its own", () => {
  assert.equal(merge(token(1, [2, 6], [1, 8]), token(2, [1, 5], [2, 128, 1])), token(2, [1, 9], [2, 128, 1]));
});

for (const isLost of [false, true]) {
  test(`a release covers the grant and an earlier write that is ${isLost ? "unconfirmed" : "late"}`, async () => {
    let released, onGrant;
    const granted = new Promise((resolve) => (onGrant = resolve));
    async function fetch(url, { method, headers }) {
      if (method === "DELETE") released = headers["folkmoot-clock"];
      if (!url.includes("/docs/")) return Response.json({ ticket: "t", token: 7, clock: token(1, [1, 4]) });
      await granted;
      if (isLost) return Response.json({ applied: true }, { status: 500 });
      return Response.json({}, { headers: { "folkmoot-clock": token(1, [2, 3]) } });
    }
    const client = new Client({ nodes: "http://127.0.0.1:1" }, { fetch, unsent: () => undefined });
    client.put("notes/a", {}).catch(() => {});
    await client.lock("l").run(() => void setTimeout(onGrant, 20));
    assert.equal(released, isLost ? token(3, [1, 4]) : token(1, [2, 3], [1, 4]));
    await client.close();
  });
}
