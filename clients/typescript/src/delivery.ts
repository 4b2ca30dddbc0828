// Asks the nodes whether the work of this client, and their own, has reached the rest of the cluster.

import { OutcomeUnknown, Unavailable, temporary } from "./errors.js";
import { endsWithin } from "./holders.js";
import { DECISION_MS, type Nodes, request } from "./nodes.js";
import type { Session } from "./retry.js";
import { sleep } from "./scopes.js";
import type { Writes } from "./writes.js";

/** A node lets one request wait for at most this long. */
const WAIT_MS_MAX = 30_000;
/** The pause before the next request, if a node has answered early or not at all. */
const PAUSE_MS = 250;

/** Tells whether work has reached the rest of the cluster. */
export interface Delivery {
  delivered: boolean;
  /** The name of the node that has answered. */
  node: string;
  /** The number of writes that the voters have not confirmed. */
  writes: number;
  /** The number of tasks whose provisional reports are not settled. */
  reports: number;
  /** Null if the work is delivered. */
  obstacle: "in_progress" | "cut_off" | "elsewhere" | "blocked" | "alone" | null;
  /** The answer as a sentence. */
  detail: string;
}

/** What stays the same for all requests of one call. */
interface Question {
  nodes: Nodes;
  clock: string | undefined;
  deadlineMs: number;
  signal: AbortSignal | undefined;
}

/**
 * Asks each node, because an earlier run of the program may have written at any of them.
 * A node that does not answer is left out. The others then check the client's own writes, by its clock.
 */
export async function waitForDelivery(
  nodes: Nodes,
  session: Session,
  writes: Writes,
  waitMs: number,
  signal?: AbortSignal,
): Promise<Delivery> {
  const deadlineMs = performance.now() + waitMs;
  if (!(await endsWithin(writes.flush(), Math.max(waitMs, DECISION_MS), signal))) {
    signal?.throwIfAborted();
    throw new Unavailable(`not delivered: ${writes.length} writes of this client still wait for a node`);
  }
  const question = { nodes, clock: session.clockOfAllWrites, deadlineMs, signal };
  for (;;) {
    let delivery: Delivery | undefined;
    let silence: Error | undefined;
    for (const node of nodes.urls.keys()) {
      try {
        delivery = await waitAt(node, question);
      } catch (error) {
        signal?.throwIfAborted();
        if (!(error instanceof Unavailable || error instanceof OutcomeUnknown)) throw error;
        silence = error;
        continue;
      }
      if (!delivery.delivered) return delivery;
    }
    if (delivery) return delivery;
    if (hasEnded(question)) throw silence instanceof Unavailable ? silence : new Unavailable(silence?.message);
    await sleep(PAUSE_MS, nodes.closing);
  }
}

/** The first request does not wait, so that a node which fails later has already said that work is missing. */
async function waitAt(node: number, question: Question): Promise<Delivery> {
  let { rest, ...delivery } = await ask(node, question, 0);
  while (!delivery.delivered && delivery.obstacle !== "alone" && !hasEnded(question)) {
    await sleep(PAUSE_MS, question.nodes.closing);
    const waitMs = Math.min(Math.max(question.deadlineMs - performance.now(), 0), WAIT_MS_MAX);
    try {
      ({ rest, ...delivery } = await ask(node, question, waitMs, rest ?? undefined));
    } catch (error) {
      question.signal?.throwIfAborted();
      temporary(error);
    }
  }
  return delivery;
}

async function ask(
  node: number,
  { nodes, clock, signal }: Question,
  waitMs: number,
  rest?: string,
): Promise<Delivery & { rest: string | null }> {
  signal?.throwIfAborted();
  const call = request("GET", "/v1/delivery", { params: { wait_ms: Math.ceil(waitMs), rest } });
  const timeoutMs = nodes.timeoutMs + Math.max(waitMs, DECISION_MS);
  return (await nodes.sendWatched(node, call, clock, timeoutMs, signal)).body;
}

function hasEnded({ nodes, deadlineMs }: Question): boolean {
  return nodes.isClosed || performance.now() >= deadlineMs;
}
