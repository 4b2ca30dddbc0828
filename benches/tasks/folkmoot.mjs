// Folkmoot, through the TypeScript client and its worker's loop.

import { execFileSync } from "node:child_process";
import { mkdtempSync, symlinkSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";

import { sumCounters, untilCount } from "./servers.mjs";

const COUNTERS = {
  syncs: "folkmoot_commits_total",
  decisions: 'folkmoot_ballots_total{outcome="decided"}',
  lost_ballots: "folkmoot_ballots_overtaken_total",
  messages: "folkmoot_net_messages_out_total",
};

/** Compiles the client into `dir`, because the `dist` in its own folder may be missing or outdated. */
function loadClient(source, dir) {
  const [out, modules] = [mkdtempSync(join(dir, "client-")), join(source, "node_modules")];
  const options = ["--project", join(source, "tsconfig.cjs.json"), "--outDir", out, "--noCheck"];
  execFileSync(join(modules, ".bin/tsc"), options, { stdio: ["ignore", process.stderr, process.stderr] });
  symlinkSync(modules, join(out, "node_modules"));
  return createRequire(import.meta.url)(join(out, "node.js"));
}

/** @returns {Promise<import("./workloads.mjs").System>} */
export async function connect({ addresses, client: source, dir }) {
  const { Client } = loadClient(source, dir);
  const clients = addresses.map((address) => new Client({ nodes: `http://${address}` }));
  return {
    library: "its TypeScript client",
    queue: (name) => queue(clients, name),
    contender: async (node) => (name, handler) => clients[node].lock(name).run(handler),
    counters: () => sumCounters(addresses, COUNTERS),
  };
}

function queue(clients, name) {
  const queues = clients.map((client) => client.queue(name));
  const countIn = async (state, client) => (await client.request("GET", `/v1/queues/${name}`)).tasks[state] ?? 0;
  return {
    push: (payload) => queues[0].push(payload),

    async untilWaiting(count) {
      for (const client of clients) await untilCount("tasks wait", count, () => countIn("pending", client));
    },

    async work({ count, nodes, clients: workers, concurrency }, handler) {
      const stopping = new AbortController();
      let [handled, onLast] = [0];
      const last = new Promise((resolve) => (onLast = resolve));
      function handle(task) {
        if (++handled === count) onLast();
        return handler(task.payload);
      }
      const loops = Array.from({ length: workers }, (_, n) =>
        queues[n % nodes].work(handle, { worker: `worker-${n}`, concurrency, signal: stopping.signal }),
      );
      await Promise.race([last, ...loops]);
      // The loop does not tell when a report has arrived.
      await untilCount("tasks are done", count, () => countIn("done", clients[0]));
      return () => (stopping.abort(), Promise.all(loops));
    },

    async results() {
      const results = [];
      for await (const task of clients[0].tasks.find({ queue: name, state: "done" })) results.push(task.result);
      return results;
    },
  };
}
