// The client of `folkmoot-bench tasks`: node main.mjs SYSTEM SETTINGS.
//
// Its first line names its library. Then each line of stdin asks for a turn, and a line of stdout has the figures.
// The process serves all turns of its system, so that its code is compiled and its connections are open.

import { createInterface } from "node:readline";

import { WORKLOADS } from "./workloads.mjs";

const [name, settings] = process.argv.slice(2);
const { connect } = await import(`./${name}.mjs`);
const system = await connect(JSON.parse(settings));
console.log(JSON.stringify(system.library));

let turns = 0;
for await (const line of createInterface({ input: process.stdin })) {
  const turn = JSON.parse(line);
  // Each turn has a queue or a lock of its own.
  const figures = await WORKLOADS[turn.workload](system, { ...turn, name: `${name}-${process.pid}-${turns++}` });
  console.log(JSON.stringify(figures));
}
process.exit();
