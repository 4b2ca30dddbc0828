// Tests the URLs of nodes. Run `tsc` first.

import assert from "node:assert/strict";
import test from "node:test";

import { Client } from "../dist/node.js";

test("an error names the part of a URL that is wrong", () => {
  assert.throws(() => new Client({ nodes: "http://999.1.1.1/" }), /invalid host or port/);
  assert.throws(() => new Client({ nodes: "127.0.0.1:7117" }), /must look like/);
});
