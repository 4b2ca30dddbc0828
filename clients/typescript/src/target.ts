// Client strings, and the CA that they name. Only Node can use them, because a browser verifies certificates itself.

import { X509Certificate, createHash } from "node:crypto";
import { homedir } from "node:os";
import { isAbsolute, resolve } from "node:path";
import type { TLSSocket } from "node:tls";
import { crc32 } from "node:zlib";

import { defaultAddress } from "./owners.js";

export interface Target {
  nodes: string[];
  token?: string;
  /** The SHA-256 of the public key of the cluster's CA. */
  caHash?: Buffer;
  /** True if nobody has named the address, so that each connection must lead to a trusted user. */
  isDefault?: boolean;
}

/** Completes the options from the environment. */
export function targetOf(nodes: string | string[] | undefined, token: string | undefined): Target {
  if (typeof nodes === "string" && /^\s*fmc1[^.:]*$/.test(nodes)) {
    const string = decode(nodes);
    return { ...string, token: token ?? string.token };
  }
  const { FOLKMOOT_API, FOLKMOOT_CONNECT, FOLKMOOT_TOKEN } = process.env;
  const string = FOLKMOOT_CONNECT === undefined ? undefined : decode(FOLKMOOT_CONNECT);
  const ofVariable = () => FOLKMOOT_API && withSocket(FOLKMOOT_API, (path) => pathVariable("FOLKMOOT_API", path));
  const named = nodes ?? (ofVariable() || string?.nodes);
  return {
    nodes: [named ?? defaultAddress()].flat().map((url) => withSocket(url, absolutePath)),
    token: token ?? FOLKMOOT_TOKEN ?? string?.token,
    caHash: string?.caHash,
    isDefault: named === undefined,
  };
}

/** The file with the CA, from the option or from the environment. */
export function caFileOf(option: string | undefined): string | undefined {
  const { FOLKMOOT_CA_FILE } = process.env;
  if (option !== undefined) return option && absolutePath(option);
  return FOLKMOOT_CA_FILE ? pathVariable("FOLKMOOT_CA_FILE", FOLKMOOT_CA_FILE) : undefined;
}

/** The locks of each `folkmoot lock run` around this program. */
export function inheritedLocks(): string {
  const text = process.env.FOLKMOOT_HELD_LOCKS ?? "";
  if (/^[ -~]*$/.test(text)) return text;
  throw new TypeError("FOLKMOOT_HELD_LOCKS is damaged: pass it on as `folkmoot lock run` has set it, or unset it");
}

function withSocket(url: string, change: (path: string) => string): string {
  return /^unix:./.test(url) ? `unix:${change(url.slice("unix:".length))}` : url;
}

/** Expands `~`, and fixes the path now, because the program may change its directory later. */
function absolutePath(path: string): string {
  return resolve(expandHome(path));
}

/** A variable is inherited. In another directory, a relative path could name the file of a stranger. */
function pathVariable(name: string, path: string): string {
  if (isAbsolute(expandHome(path))) return absolutePath(path);
  throw new TypeError(`${name} needs an absolute path. See "Give the clients absolute paths" in CHANGELOG.md`);
}

function expandHome(path: string): string {
  return path.replace(/^~(?=\/|$)/, () => homedir());
}

/** Says why the peer is not a member. Its name does not matter, because each member is as good as another. */
export function distrust(socket: TLSSocket, caHash: Buffer): string | undefined {
  const foreign = "it does not have the CA of the client string";
  try {
    const peer = socket.getPeerCertificate(true);
    const [own, key] = [new X509Certificate(peer.raw), new X509Certificate(peer.issuerCertificate.raw).publicKey];
    const hash = createHash("sha256").update(key.export({ type: "spki", format: "der" }));
    // Anybody can send the certificate of the CA. Only the signature proves that the peer is a member.
    if (!hash.digest().equals(caHash) || !own.verify(key)) return foreign;
    const isValid = Date.parse(own.validFrom) <= Date.now() && Date.now() <= Date.parse(own.validTo);
    return isValid ? undefined : `its certificate is valid from ${own.validFrom} to ${own.validTo}: check the clocks`;
  } catch {
    return foreign;
  }
}

/** src/contract/client_string.rs has the format. No message quotes the text, because it is secret. */
function decode(text: string): Target {
  if (!text.trim().startsWith("fmc1")) {
    throw new TypeError("FOLKMOOT_CONNECT has no client string: `folkmoot token create` prints one. Or unset it");
  }
  const all = Buffer.from(text.trim().slice(4), "base64url");
  const data = all.subarray(0, -4);
  if (!data.length || data[0]! > 1 || crc32(data) !== all.readUInt32LE(data.length)) {
    throw new TypeError("the client string is incomplete or damaged: copy it again");
  }
  const caHash = data[0] ? data.subarray(1, 33) : undefined;
  const [token, ...nodes] = data.toString("utf8", caHash ? 33 : 1).split("\n");
  return { nodes, token, caHash };
}
