// What a turn does, times and checks. It is the same for each system.

import assert from "node:assert/strict";
import { setImmediate } from "node:timers/promises";

/**
 * @typedef {object} Turn
 * @property {string} name Of the turn's queue or lock.
 * @property {number} count The number of pushes, tasks or grants.
 * @property {number} nodes The clients use the first so many nodes.
 * @property {number} clients The workers, contenders or simultaneous pushes, at all these nodes together.
 * @property {number} concurrency The tasks that each worker runs at once.
 *
 * @typedef {object} Queue
 * @property {(payload: {n: number}) => Promise<unknown>} push Adds a task at the first node.
 * @property {(count: number) => Promise<void>} untilWaiting Returns when each node has exactly so many waiting tasks.
 * @property {(turn: Turn, handler: (payload: {n: number}) => number) => Promise<() => Promise<unknown>>} work
 *   Returns when `turn.count` tasks are recorded as done. Its result stops the workers.
 * @property {() => Promise<number[]>} results Reads the recorded results back.
 *
 * @typedef {(name: string, handler: (token: number) => unknown) => Promise<unknown>} Contender
 *   Waits for a lock, calls the handler with the fencing token, and releases the lock.
 *
 * @typedef {object} System
 * @property {string} library The name and the version of the client library.
 * @property {(name: string) => Queue} queue
 * @property {(node: number) => Promise<Contender>} [contender]
 * @property {() => Promise<Record<string, number>>} counters Sums over all nodes.
 */

const PUSHES_AT_ONCE = 300;

const numbers = (count) => Array.from({ length: count }, (_, n) => n);
const sorted = (values) => values.toSorted((a, b) => a - b);

/** Times `work`, which does `count` operations, and says what each has cost. */
async function measure(system, count, work) {
  const before = await system.counters();
  const [start, processor] = [performance.now(), process.cpuUsage()];
  const value = await work();
  const [ms, { user, system: kernel }] = [performance.now() - start, process.cpuUsage(processor)];
  const figures = { per_s: (1_000 * count) / ms, client_ms: (user + kernel) / 1_000 / count };
  for (const [name, after] of Object.entries(await system.counters())) figures[name] = (after - before[name]) / count;
  return [figures, value];
}

async function fill(queue, count, atOnce) {
  for (let first = 0; first < count; first += atOnce) {
    await Promise.all(numbers(Math.min(atOnce, count - first)).map((n) => queue.push({ n: first + n })));
  }
}

/** @param {System} system @param {Turn} turn */
async function pushes(system, { name, count, clients }) {
  const queue = system.queue(name);
  const [figures] = await measure(system, count, () => fill(queue, count, clients));
  await queue.untilWaiting(count);
  return figures;
}

/** @param {System} system @param {Turn} turn */
async function tasks(system, turn) {
  const queue = system.queue(turn.name);
  await fill(queue, turn.count, PUSHES_AT_ONCE);
  await queue.untilWaiting(turn.count);

  const handled = [];
  const handler = ({ n }) => (handled.push(n), n);
  const [figures, stop] = await measure(system, turn.count, () => queue.work(turn, handler));
  await stop();
  assert.deepEqual(sorted(handled), numbers(turn.count), "each task must run exactly once");
  assert.deepEqual(sorted(await queue.results()), numbers(turn.count), "each result must be recorded");
  return figures;
}

/** Fails if a lock has two holders at once, or if its tokens do not grow. */
class Referee {
  #token = -1;
  #isHeld = false;

  async hold(token) {
    assert(!this.#isHeld, "the lock must not have two holders");
    assert(token > this.#token, `the token ${token} must be above the earlier ${this.#token}`);
    [this.#isHeld, this.#token] = [true, token];
    // This lets in any other grant that has arrived.
    await setImmediate();
    this.#isHeld = false;
  }
}

/** Returns how long the contender has waited for the lock. */
async function waitMs(contender, name, referee) {
  const asked = performance.now();
  let granted;
  await contender(name, (token) => {
    granted = performance.now();
    return referee.hold(token);
  });
  return granted - asked;
}

/** The nodes take turns, and never compete. `lockOf` gives the name and the referee of the next lock. */
async function acquireInTurn(system, { count, nodes }, lockOf) {
  const contenders = await Promise.all(numbers(nodes).map(system.contender));
  const [figures, waits] = await measure(system, count, async () => {
    const waits = [];
    for (const n of numbers(count)) waits.push(await waitMs(contenders[n % nodes], ...lockOf(n)));
    return waits;
  });
  return { ...figures, median_ms: sorted(waits)[Math.floor(count / 2)] };
}

/** @param {System} system @param {Turn} turn */
function newLocks(system, turn) {
  return acquireInTurn(system, turn, (n) => [`${turn.name}-${n}`, new Referee()]);
}

/** @param {System} system @param {Turn} turn */
function movedLock(system, turn) {
  const referee = new Referee();
  return acquireInTurn(system, turn, () => [turn.name, referee]);
}

/** Each contender asks again as soon as it has released the lock. @param {System} system @param {Turn} turn */
async function contendedLock(system, { name, count, nodes, clients }) {
  const contenders = await Promise.all(numbers(clients).map((n) => system.contender(n % nodes)));
  const [referee, waits, grantsByNode] = [new Referee(), [], Array(nodes).fill(0)];
  let asked = 0;
  async function contend(contender, n) {
    while (asked++ < count) {
      waits.push(await waitMs(contender, name, referee));
      grantsByNode[n % nodes] += 1;
    }
  }
  const [figures] = await measure(system, count, () => Promise.all(contenders.map(contend)));
  return { ...figures, longest_ms: Math.max(...waits), least_share: (100 * Math.min(...grantsByNode)) / count };
}

export const WORKLOADS = { pushes, tasks, newLocks, movedLock, contendedLock };
