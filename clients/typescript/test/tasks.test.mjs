// Tests the name of a worker, and its warning about a drain. Run `tsc` first.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import test from "node:test";

import { Client } from "../dist/client.js";

test("each worker names its host, and warns once about a drain", async (t) => {
  const [claims, warnings] = [[], []];
  async function fetch(_url, { body }) {
    const { worker, host } = await new Response(body).json();
    claims.push([worker, host]);
    return Response.json({ task: null, drained: worker });
  }
  const options = { nodes: "http://127.0.0.1:1", onWarning: (text) => warnings.push(text) };
  const client = new Client(options, { fetch, unsent: () => undefined });
  t.after(() => client.close());
  const [queue, name] = [client.queue("q"), `${hostname()}-${process.pid}`];
  for (const worker of [undefined, undefined, "ash"]) assert.equal(await queue.claim({ worker }), undefined);
  assert.deepEqual(claims.slice(1), [[name, hostname()], ["ash", hostname()]]);
  assert.deepEqual(warnings, [name, "ash"]);
});
