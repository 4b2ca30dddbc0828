/** Plain JavaScript has no type check. Without this one, a misplaced filter or URL would be ignored silently. */
export function checkOptions(method: string, options: object, names: string[]): void {
  // The message quotes no value, because it may be a secret.
  const advice = `\`${method}\` takes its options as an object with these keys: ${names.join(", ")}`;
  if (typeof options !== "object" || options === null || Array.isArray(options)) throw new TypeError(advice);
  const unknown = Object.keys(options).find((name) => !names.includes(name));
  if (unknown !== undefined) throw new TypeError(`unknown option \`${unknown}\`: ${advice}`);
}
