// Six agents on three hosts work through a graph of 200 tasks. One host is cut off, and two agents are killed.
//
//     npm install && node board.js [PATH OF THE PROGRAM folkmoot]
//
// Three local nodes stand for the hosts, and agent.js is one agent. The exit code is 1 if a result is wrong.

import { execFileSync, fork, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { QUEUE, connect, solve } from './agent.js';

const program = process.argv[2] ?? 'folkmoot';
const [TASKS, WIDTH, WAIT_MS_MAX] = [200, 10, 180_000];

/** The tasks form rows of ten. Each one waits for up to three of the row before. */
async function plan(call) {
  const tasks = [];
  for (let number = 0; number < TASKS; number++) {
    const row = number - (number % WIDTH) - WIDTH;
    const columns = new Set([1, 3, 7].map((step) => (number * step + row / WIDTH) % WIDTH));
    const before = row < 0 ? [] : [...columns].map((column) => tasks[row + column]);
    const { id } = await call('create_task', { queue: QUEUE, payload: number, after: before.map((it) => it.id) });
    tasks.push({ id, before, expected: solve(number, before.map((it) => it.expected)) });
  }
  return tasks;
}

async function list(call, state) {
  let [tasks, after] = [[], undefined];
  do {
    const page = await call('list_tasks', { queue: QUEUE, state, after, limit: 100 });
    [tasks, after] = [[...tasks, ...page.tasks], page.next];
  } while (after);
  return tasks;
}

async function until(what, find) {
  for (const deadline = Date.now() + WAIT_MS_MAX; Date.now() < deadline; await sleep(50)) {
    const found = await find();
    if (found) return found;
  }
  throw new Error(`this did not happen within ${WAIT_MS_MAX / 1000} s: ${what}`);
}

function check(claim, holds) {
  console.log(`  ${holds ? 'yes' : 'NO '}  ${claim}`);
  if (!holds) process.exitCode = 1;
}

async function story(call, agents, nodes) {
  const tasks = await plan(call);
  console.log(`The board has ${TASKS} tasks, and ${(await list(call, 'blocked')).length} of them are blocked`);

  const events = [];
  const all = (event, id) => events.filter((it) => it.event === event && (!id || it.id === id));
  const completed = (count) => until(`${count} tasks are done`, () => all('completed').length >= count);
  for (const [number, name] of ['ada', 'bob', 'cyd', 'dan', 'eve', 'fay'].entries()) {
    const agent = fork(new URL('agent.js', import.meta.url), [program, nodes[number % 3].api, name]);
    agents.push(agent.on('message', (event) => events.push({ ...event, agent })));
  }
  /** Kills an agent in the middle of its next task. */
  async function kill(agent, withServer) {
    agent.send('hang');
    const hangs = (event) => event.agent === agent && event.hangs;
    const { id, server } = await until('the agent has a task', () => events.find(hangs));
    if (withServer) process.kill(server, 'SIGKILL');
    agent.kill('SIGKILL');
    return id;
  }

  await completed(20);
  const dropped = [await kill(agents[0], false)];
  console.log('An agent is killed. Its `folkmoot mcp` gives the task back');
  await completed(40);
  dropped.push(await kill(agents[1], true));
  console.log('Another agent is killed together with its `folkmoot mcp`. Its task returns when the lease ends');
  await completed(80);
  cause('cut', 'node-3');
  console.log('The third host is cut off, for longer than the leases of its two agents');
  await sleep(8_000);
  cause('heal');
  console.log(`The network is back. ${all('completed').length} tasks are done`);

  const isReported = ({ id }) => all('completed', id).length + all('saved', id).length > 0;
  await until('each task is reported', () => tasks.every(isReported));
  const done = await until('the list shows all results', async () => {
    const done = await list(call, 'done');
    return done.length === TASKS && new Map(done.map(({ id, result }) => [id, result]));
  });
  const wasSolved = (task, time) => all('solved', task.id).some(({ at }) => at <= time);
  const isInOrder = ({ id, before }) => all('started', id).every(({ at }) => before.every((it) => wasSolved(it, at)));
  check('each task was completed once', tasks.every(({ id }) => all('completed', id).length <= 1));
  check('no task was started before its prerequisites were solved', tasks.every(isInOrder));
  check('each result is right', tasks.every(({ id, expected }) => done.get(id) === expected));
  check('other agents did the tasks of the killed ones', dropped.every((id) => all('started', id).length > 1));
}

const data = mkdtempSync(join(tmpdir(), 'board-'));
const stdio = ['ignore', 'pipe', 'inherit'];
const cluster = spawn(program, ['--json', 'cluster', '--nodes=3', `--dir=${data}`], { stdio });
const cause = (...fault) => execFileSync(program, ['cluster', ...fault, `--dir=${data}`], { stdio: 'pipe' });
const [agents, ended] = [[], once(cluster, 'exit')];
let planner;
try {
  const { value: line } = await createInterface(cluster.stdout)[Symbol.asyncIterator]().next();
  if (!line) throw new Error('the cluster did not start: see its message above');
  const { nodes } = JSON.parse(line);
  planner = await connect(program, nodes[0].api);
  await story(planner.call, agents, nodes);
} finally {
  agents.forEach((agent) => agent.kill());
  await planner?.close();
  cluster.kill();
  await ended;
  rmSync(data, { recursive: true });
}
