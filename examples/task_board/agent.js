// One agent of board.js. It uses the official MCP client, and adding numbers takes the place of a language model.

import { setTimeout as sleep } from 'node:timers/promises';
import { Client } from '@modelcontextprotocol/client';
import { StdioClientTransport } from '@modelcontextprotocol/client/stdio';

export const QUEUE = 'board';
/** The default is a minute. With a short lease, the example does not wait that long for the task of a lost host. */
const LEASE_SECONDS = 6;

/** The work: each result depends on the results of all prerequisites. */
export const solve = (number, results) => results.reduce((sum, result) => sum + result, number) % 1_000_003;

/** Starts `folkmoot mcp` for the node at `api`. `call` returns the result of a tool, or throws its error. */
export async function connect(program, api) {
  const client = new Client({ name: 'task-board', version: '1' });
  const transport = new StdioClientTransport({ command: program, args: ['mcp', '--api', api] });
  await client.connect(transport);
  async function call(name, args) {
    const result = await client.callTool({ name, arguments: args });
    if (result.isError) throw new Error(result.content[0].text);
    return result.structuredContent;
  }
  return { call, close: () => client.close(), server: transport.pid };
}

async function work(program, api, worker) {
  const { call, close, server } = await connect(program, api);
  const tell = (event, details) => process.send({ event, at: Date.now(), server, ...details });
  let hangs = false;
  process.on('message', () => (hangs = true));
  process.on('disconnect', () => close().then(() => process.exit()));
  for (;;) {
    // A host that is cut off gets no task, because a claim needs a majority of the hosts.
    const claim = { queue: QUEUE, worker, lease_seconds: LEASE_SECONDS, wait_seconds: 5 };
    const { task, token } = await call('claim_task', claim).catch(() => sleep(200, {}));
    if (!task) continue;
    tell('started', { id: task.id, hangs });
    if (hangs) return;
    await sleep(30);
    const report = { id: task.id, token, result: solve(task.payload, Object.values(task.results ?? {})) };
    tell('solved', { id: task.id });
    tell(await complete(call, report), { id: task.id });
  }
}

/**
 * It is safe to repeat a report. A host that is cut off only saves it, and the voters decide later whether it counts.
 * The task is lost if it has gone to another agent.
 */
async function complete(call, report) {
  for (;;) {
    try {
      return (await call('complete_task', report)).provisional ? 'saved' : 'completed';
    } catch (error) {
      if (/no longer held/.test(error.message)) return 'lost';
      await sleep(200);
    }
  }
}

if (process.send) await work(...process.argv.slice(2));
