/** An option has the same type in each method. Each row has the names, the type in words, and its test. */
const TYPES: [RegExp, string, (value: any) => boolean][] = [
  [/Ms$/, "a number of milliseconds, such as 30_000", (it) => typeof it === "number" && it >= 0],
  [/^(queueMax|maxAttempts|limit|factor)$/, "a number", (it) => typeof it === "number" && it >= 0],
  [/^(diff|upsert|retry|cancelled|replicate|dryRun|force)$/, "true or false", (it) => typeof it === "boolean"],
  [/^(holder|worker|where|prefix|sort|select|at|key|ifMatch|durability)$/, "a string", (it) => typeof it === "string"],
  [/^(tags|runningTasks)$/, "an array", Array.isArray],
  [/^signal$/, "an AbortSignal", (it) => typeof it?.throwIfAborted === "function"],
  [/^onWarning$/, "a function", (it) => typeof it === "function"],
];

/** Plain JavaScript has no type check. Without this one, a misplaced filter or URL would be ignored silently. */
export function checkOptions(method: string, options: object, names: string[]): void {
  // The message quotes no value, because it may be a secret.
  const advice = `\`${method}\` takes its options as an object with these keys: ${names.join(", ")}`;
  if (typeof options !== "object" || options === null || Array.isArray(options)) throw new TypeError(advice);
  const unknown = Object.keys(options).find((name) => !names.includes(name));
  if (unknown !== undefined) throw new TypeError(`unknown option \`${unknown}\`: ${advice}`);
  for (const [name, value] of Object.entries(options)) {
    const wrong = value !== undefined && TYPES.find(([names, , fits]) => names.test(name) && !fits(value));
    if (wrong) throw new TypeError(`\`${name}\` must be ${wrong[1]}`);
  }
}
