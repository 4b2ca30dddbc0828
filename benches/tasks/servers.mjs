// Asks the servers about their state.

import { setTimeout } from "node:timers/promises";

/** Adds up counters of Prometheus over all nodes. `series` maps the name of each sum to that of its series. */
export async function sumCounters(addresses, series) {
  const pages = await Promise.all(addresses.map(async (address) => (await fetch(`http://${address}/metrics`)).text()));
  const lines = pages.flatMap((page) => page.split("\n"));
  const sums = {};
  for (const [sum, name] of Object.entries(series)) {
    const found = lines.filter((line) => line.startsWith(`${name} `));
    if (found.length !== addresses.length) throw new Error(`a node has no metric ${name}`);
    sums[sum] = found.reduce((total, line) => total + Number(line.slice(name.length)), 0);
  }
  return sums;
}

/** Waits until `read` gives exactly `expected`. */
export async function untilCount(what, expected, read) {
  const deadline = performance.now() + 30_000;
  for (let count; (count = await read()) !== expected; await setTimeout(1)) {
    if (count > expected || performance.now() > deadline) throw new Error(`${count} ${what}, and not ${expected}`);
  }
}
