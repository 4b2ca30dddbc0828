// Merges session tokens. Each is the base64url of `kind | (key of a replica, 5 bytes | 2 * seq + own, varint)…`.

export const EMPTY = "AQ";
/** Says that the token does not cover all writes of its session. */
export const INCOMPLETE = "Aw";
const REPLICAS_MAX = 350;

/** Returns a token that covers both. A full token keeps the session's own writes, and then the later ones. */
export function merge(later: string, earlier: string): string {
  const numbers = new Map<string, bigint>();
  let kind = 1;
  for (const token of [later, earlier]) {
    const bytes = atob(token.replaceAll("-", "+").replaceAll("_", "/"));
    kind = Math.max(kind, bytes.charCodeAt(0));
    for (const [, key, digits] of bytes.slice(1).matchAll(/(.{5})([\x80-\xff]*.)/gs)) {
      const number = [...digits!].reduceRight((sum, digit) => (sum << 7n) | BigInt(digit.charCodeAt(0) & 0x7f), 0n);
      const known = numbers.get(key!) ?? 0n;
      numbers.set(key!, (number > known ? number : known) | ((number | known) & 1n));
    }
  }
  const entries = [...numbers].sort(([, a], [, b]) => Number((b & 1n) - (a & 1n)));
  const [dropped] = entries.splice(REPLICAS_MAX);
  if (dropped) kind = Math.max(kind, dropped[1] & 1n ? 3 : 2);
  const bytes = String.fromCharCode(kind) + entries.map(([key, number]) => key + varint(number)).join("");
  return btoa(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

function varint(number: bigint): string {
  const [low, rest] = [Number(number & 0x7fn), number >> 7n];
  return rest ? String.fromCharCode(low | 0x80) + varint(rest) : String.fromCharCode(low);
}
