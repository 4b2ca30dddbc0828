// Tells the pages when documents change. Each watch is a subscription of the kind `changes` on the WebSocket.

/** The open watches, by the name of their subscription. */
const watches = new Map();
let count = 0;
let send = null;

const subscribe = (sub) => send?.({ type: 'subscribe', sub, kind: 'changes', prefix: watches.get(sub).prefix });

/**
 * Calls `notify(true)` when the subscription begins, and after each change of a document under `prefix`. Calls
 * `notify(false)` when the subscription fails. Returns a function that ends the watch.
 */
export function watch(prefix, notify) {
  const sub = `watch-${++count}`;
  // The pages pass names, in which a star is an ordinary character.
  watches.set(sub, { prefix: `=${prefix}`, notify });
  subscribe(sub);
  return () => watches.delete(sub) && send?.({ type: 'unsubscribe', sub });
}

/** Call this with the function that sends a frame on a new connection, and with null when the connection ends. */
export function setSender(sender) {
  send = sender;
  watches.forEach(({ notify }, sub) => (send ? subscribe(sub) : notify(false)));
}

export function handleFrame({ type, sub }) {
  if (type === 'event' || type === 'error') watches.get(sub)?.notify(type === 'event');
}
