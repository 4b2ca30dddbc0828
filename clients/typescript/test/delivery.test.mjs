// Tests `delivery` against fake nodes. Run `tsc` first.

import assert from "node:assert/strict";
import test from "node:test";

import { Client } from "../dist/client.js";
import { Unavailable } from "../dist/errors.js";

const YES = { delivered: true, obstacle: null, rest: null };
const NO = { delivered: false, obstacle: "cut_off", rest: "the-rest" };
/** A clock that names one write. */
const WRITTEN = "AQIAAAAAAw";

/** A client of one node for each list of answers. A node gives its last answer for ever. Null means that it is down. */
function clientOf(...answers) {
  const asked = [];
  async function fetch(text, { headers }) {
    const url = new URL(text);
    if (url.pathname !== "/v1/delivery") return Response.json({}, { headers: { "folkmoot-clock": WRITTEN } });
    const node = Number(url.port) - 1;
    asked.push({ node, clock: headers["folkmoot-clock"], rest: url.searchParams.get("rest") });
    const answer = answers[node].length > 1 ? answers[node].shift() : answers[node][0];
    if (!answer) throw new Error("down");
    return Response.json(answer);
  }
  const nodes = answers.map((_, node) => `http://127.0.0.1:${node + 1}`);
  return { client: new Client({ nodes }, { fetch, unsent: () => new Unavailable("down") }), asked };
}

test("each node that answers must say yes, and one must answer", async () => {
  assert.equal((await clientOf([YES], [NO]).client.delivery()).delivered, false);
  assert.equal((await clientOf([null], [YES]).client.delivery()).delivered, true);
  await assert.rejects(clientOf([null], [null]).client.delivery(), Unavailable);
});

test("a wait outlasts the restart of a node that has said no, and asks only for the rest", async () => {
  const { client, asked } = clientOf([NO, null, YES], [YES]);
  assert.deepEqual(await client.delivery({ waitMs: 600_000 }), { delivered: true, obstacle: null });
  assert.deepEqual(
    asked.map(({ node, rest }) => [node, rest]),
    [[0, null], [0, "the-rest"], [0, "the-rest"], [1, null]],
  );
});

test("the question covers the writes from before a reset of the session", async () => {
  const { client, asked } = clientOf([YES]);
  await client.request("POST", "/x");
  client.resetSession();
  await client.delivery();
  assert.equal(asked[0].clock, WRITTEN);
});
