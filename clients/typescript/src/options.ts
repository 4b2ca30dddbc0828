import { checkCondition } from "./documents.js";
import { isPromise } from "./json.js";

/** An option has the same type in each method. Each row has the names, the type in words, and its test. */
const TYPES: [RegExp, string, (value: any) => boolean][] = [
  [/Ms$/, "a number of milliseconds, such as 30_000", (it) => typeof it === "number" && it >= 0],
  [/^(queueMax|maxAttempts|limit|factor)$/, "a number", (it) => typeof it === "number" && it >= 0],
  [/^(diff|upsert|retry|cancelled|replicate|dryRun|force)$/, "true or false", (it) => typeof it === "boolean"],
  [/^(holder|worker|where|prefix|sort|select|at|key|ifMatch|durability)$/, "a string", (it) => typeof it === "string"],
  [/^(protectWrites|offline)$/, "true or false", (it) => typeof it === "boolean"],
  [/^(tags|runningTasks|otherQueues)$/, "an array", Array.isArray],
  [/^concurrency$/, "a whole number, 1 or more", (it) => Number.isInteger(it) && it >= 1],
  [/^signal$/, "an AbortSignal", (it) => typeof it?.throwIfAborted === "function"],
  [/^onWarning$/, "a function", (it) => typeof it === "function"],
];

/**
 * Plain JavaScript has no type check. Without this one, a misplaced filter or URL would be ignored silently.
 * Leave out `names` if the node checks them.
 */
export function checkOptions(method: string, options: object, names?: string[]): void {
  const isObject = typeof options === "object" && options !== null && !Array.isArray(options);
  if (!isObject || isPromise(options) || "throwIfAborted" in options) throw new TypeError(advice(method, names));
  const unknown = names && Object.keys(options).find((name) => !names.includes(name));
  if (unknown !== undefined) throw new TypeError(`unknown option \`${unknown}\`: ${advice(method, names)}`);
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || (!names && name !== "signal")) continue;
    const wrong = TYPES.find(([names, , fits]) => names.test(name) && !fits(value));
    if (wrong) throw new TypeError(`\`${name}\` must be ${wrong[1]}`);
    if (name === "ifMatch") checkCondition(name, value);
  }
}

/** The message quotes no value, because it may be a secret. */
function advice(method: string, names?: string[]): string {
  const keys = names ? ` with these keys: ${names.join(", ")}` : ", such as { signal }";
  return `\`${method}\` takes its options as an object${keys}`;
}

/** Checks options that can have nothing but a signal, and returns that. */
export function signalOf(method: string, options: { signal?: AbortSignal } = {}): AbortSignal | undefined {
  checkOptions(method, options, ["signal"]);
  return options.signal;
}

/** Separates the signal from options that go to the node as they are. */
export function splitSignal<T extends object>(method: string, options: T & { signal?: AbortSignal }) {
  checkOptions(method, options);
  const { signal, ...rest } = options;
  return { signal, rest };
}

/** A method that only returns a handle would ignore a function, so that its caller would believe that it has run. */
export function checkNoMore(method: string, more: unknown[], example: string): void {
  if (more.some((it) => it !== undefined)) throw new TypeError(`\`${method}\` takes only a name: write ${example}`);
}
