// JSON that keeps each number. `JSON.parse` rounds integers above 2^53, and `JSON.stringify` writes NaN as null.

/**
 * Node 20 has no `JSON.rawJSON`, and does not show a reviver the text of a number. So a large number passes through
 * `JSON` as a string with this prefix. The prefix is random, so that no real string has it.
 */
const MARK = `${crypto.getRandomValues(new Uint32Array(4)).join("-")}:`;
const MARKED = new RegExp(`"${MARK}([^"]+)"`, "g");
/** An escape, a quote or a number. A pattern for a whole string would overflow the stack on a long one. */
const TOKEN = /\\.|"|-?\d[\d.eE+-]*/g;

/** Returns a bigint for each integer that a number cannot hold safely. */
export function parse(text: string): any {
  if (!/[:,[]\s*-?\d{16}|^\s*-?\d{16}/.test(text)) return JSON.parse(text);
  let isInString = false;
  const marked = text.replace(TOKEN, (token) => {
    if (token === '"') isInString = !isInString;
    return !isInString && /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${MARK}${token}"` : token;
  });
  const isMarked = (value: unknown) => typeof value === "string" && value.startsWith(MARK);
  return JSON.parse(marked, (_, value) => (isMarked(value) ? BigInt(value.slice(MARK.length)) : value));
}

/** Writes a bigint as an integer. Throws for a value that would become null or {}: in a patch, null deletes a field. */
export function stringify(body: unknown): string {
  // A replacer makes `JSON.stringify` several times slower.
  if (isOrdinary(body)) return JSON.stringify(body);
  function replace(this: any, key: string, value: unknown): unknown {
    // `value` is already the result of `toJSON`.
    const given = this[key];
    if (typeof given === "bigint") return MARK + given;
    const number = given instanceof Date ? given.getTime() : value;
    if ((typeof number === "number" && !Number.isFinite(number)) || isOpaque(value)) {
      const what = typeof value === "function" ? "a function" : isPromise(value) ? "a promise (await it first)" : given;
      throw new TypeError(`JSON cannot hold ${what}${key && `, the value of "${key}"`}`);
    }
    // Without an exponent, this float would become an integer with other digits.
    const isLarge = typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;
    return isLarge ? MARK + value.toExponential() : value;
  }
  return JSON.stringify(body, replace)?.replace(MARKED, "$1");
}

const encoder = new TextEncoder();

/** Returns the UTF-8 of a text. A `Buffer` comes from a pool, which makes it far cheaper. */
export function encode(text = ""): Uint8Array<ArrayBuffer> {
  return globalThis.Buffer ? Buffer.from(text) : encoder.encode(text);
}

export function isPromise(value: any): boolean {
  return typeof value?.then === "function";
}

/** True if `JSON.stringify` writes the value correctly by itself. The limit on the depth ends a cycle. */
function isOrdinary(value: any, depth = 0): boolean {
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  if (typeof value !== "object") return typeof value !== "bigint" && typeof value !== "function";
  if (value === null) return true;
  if (depth > 64 || value.toJSON) return false;
  if (Array.isArray(value)) return value.every((item) => isOrdinary(item, depth + 1));
  if (Object.getPrototypeOf(value) !== Object.prototype) return false;
  for (const key in value) if (!isOrdinary(value[key], depth + 1)) return false;
  return true;
}

/** True if JSON would lose the content, as of a `Map`. Under Jest, `instanceof` misses the objects of Node. */
function isOpaque(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return typeof value === "function";
  if (Array.isArray(value)) return false;
  const isPlain = /^\[object (Object|Boolean|Number|String)\]$/.test(Object.prototype.toString.call(value));
  return isPromise(value) || (!isPlain && !Object.keys(value).length);
}
