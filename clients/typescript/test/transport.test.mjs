// Tests how requests travel, in Node and with the `fetch` of a browser. Run `tsc` first.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import test from "node:test";
import { gzipSync } from "node:zlib";

import { Client as InBrowser } from "../dist/client.js";
import { Client as InNode } from "../dist/node.js";

const LIMIT = { timeout: 30_000 };
const JSON_TYPE = { "content-type": "application/json" };

/** A client of a server that is behind the path `/proxy`. */
async function serve(t, Client, listener) {
  const server = createServer(listener);
  await once(server.listen(0, "127.0.0.1"), "listening");
  const client = new Client({ nodes: `http://127.0.0.1:${server.address().port}/proxy`, onWarning() {} });
  t.after(() => (server.close().closeAllConnections(), client.close()));
  return { client, server };
}

for (const [place, Client] of Object.entries({ Node: InNode, "a browser": InBrowser })) {
  test(`in ${place}, a request has its path, headers and body`, LIMIT, async (t) => {
    const { client } = await serve(t, Client, async (request, response) => {
      const echo = [request.method, request.url, request.headers["x-note"], await text(request)];
      response.writeHead(200, JSON_TYPE).end(JSON.stringify(echo));
    });
    const options = { body: { text: "ü😀" }, params: { a: "b c", no: undefined }, headers: { "X-Note": " 1 " } };
    const echo = ["DELETE", "/proxy/v1/%C3%BC%20x?a=b%20c", "1", '{"text":"ü😀"}'];
    assert.deepEqual(await client.request("delete", "/v1/ü x", options), echo);
    await assert.rejects(client.request("POST", "/v1/x", { headers: { "x-note": "a\nb" } }), TypeError);
  });

  test(`in ${place}, a long answer arrives whole, also if it is compressed`, LIMIT, async (t) => {
    const long = { text: "😀ü.".repeat(100_000) };
    const { client } = await serve(t, Client, (request, response) => {
      if (request.url.endsWith("plain")) response.writeHead(200, JSON_TYPE).end(JSON.stringify(long));
      else response.writeHead(200, { ...JSON_TYPE, "Content-Encoding": "gzip" }).end(gzipSync(JSON.stringify(long)));
    });
    for (const path of ["/v1/plain", "/v1/packed"]) assert.deepEqual(await client.request("GET", path), long);
  });

  test(`in ${place}, a redirect is not followed, and half an answer is no answer`, LIMIT, async (t) => {
    const paths = [];
    const { client } = await serve(t, Client, (request, response) => {
      paths.push(request.url);
      if (request.url.endsWith("moved")) response.writeHead(307, { location: "/elsewhere" }).end();
      else response.writeHead(200, { "content-length": 9 }).write("half", () => response.destroy());
    });
    await assert.rejects(client.request("POST", "/v1/moved"), { name: /Refused|Unavailable/ });
    await assert.rejects(client.request("POST", "/v1/torn"), { name: "OutcomeUnknown" });
    assert.deepEqual(paths, ["/proxy/v1/moved", "/proxy/v1/torn"]);
  });

  test(`in ${place}, an abort closes the connection`, LIMIT, async (t) => {
    // Libraries that trace requests copy the options in this way.
    const original = fetch;
    t.mock.method(globalThis, "fetch", (url, init) => original(url, { ...init }));
    const [{ client, server }, stop] = [await serve(t, Client, () => {}), new AbortController()];
    const reading = client.get("notes/a", { signal: stop.signal });
    const [request] = await once(server, "request");
    const closed = once(request.socket, "close");
    stop.abort(new Error("enough"));
    await assert.rejects(reading, /enough/);
    await closed;
  });
}

test("in Node, calls in a row keep their connections, also after a DELETE with a body", LIMIT, async (t) => {
  const sockets = new Set();
  const { client } = await serve(t, InNode, (request, response) => {
    sockets.add(request.socket);
    response.writeHead(200, JSON_TYPE).end("{}");
  });
  for (let n = 0; n < 20; n++) await client.request("DELETE", "/v1/locks/l", { body: { token: n } });
  // undici frees a connection only a moment after its answer, so the next call can open a second one.
  assert.ok(sockets.size <= 2, `${sockets.size} connections`);
});
