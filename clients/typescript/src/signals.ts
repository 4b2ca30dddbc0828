// Lets workers end their tasks after SIGTERM or Ctrl-C. Then the signal ends the program, as it would have done.

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
const listeners = new Set<(isUrgent: boolean) => void>();
let received: NodeJS.Signals | undefined;

/** Calls `listener` for each signal, until you call the result. A program that has its own handler keeps control. */
export function delayExit(listener: (isUrgent: boolean) => void): () => void {
  if (!listeners.size) for (const signal of SIGNALS) process.prependListener(signal, onSignal);
  listeners.add(listener);
  if (received) listener(true);
  return () => {
    listeners.delete(listener);
    if (listeners.size) return;
    for (const signal of SIGNALS) process.off(signal, onSignal);
    if (received) process.kill(process.pid, received);
  };
}

function onSignal(signal: NodeJS.Signals): void {
  // Some handlers end the program only if no other handler is left.
  if (process.listenerCount(signal) > 1) return void process.off(signal, onSignal);
  received = signal;
  for (const listener of listeners) listener(signal === "SIGINT");
}
