// Checks who is at the other end of a connection to a default address, before the client sends anything.
//
// Every user of a host can listen on the default port while no node runs there, also between two requests of a client.

import { existsSync, readFileSync, statSync } from "node:fs";
import type { Socket } from "node:net";
import { endianness, homedir } from "node:os";
import { dirname, isAbsolute, join } from "node:path";

const SERVICE_DATA_DIR = "/var/lib/folkmoot";
const CURE =
  "Nothing was sent, because nobody has named this address. If you trust it, pass it as `nodes`, or set " +
  'FOLKMOOT_API. See "Name the node of another user" in CHANGELOG.md';
/** The states of TCP, as Linux writes them. */
const [ESTABLISHED, SYN_RECEIVED, LISTEN] = ["01", "03", "0A"];
/** The kernel can skip a line of its table if another socket is closed during the read. */
const READS_MAX = 3;
/** A node that listens on `[::]` shows IPv4 addresses behind this prefix. */
const MAPPED = [...Array<number>(10).fill(0), 0xff, 0xff];

/** The address belongs to a user whom the client does not trust. */
export class ForeignOwner extends Error {}

/** The node on this host. Only Linux tells which user listens on a port, so other systems use the node's socket. */
export function defaultAddress(): string {
  if (process.platform === "linux") return "http://127.0.0.1:7117";
  if (!process.geteuid) throw new TypeError("no node is named: pass its URL as `nodes`, or set FOLKMOOT_API");
  const { XDG_DATA_HOME = "" } = process.env;
  const data = isAbsolute(XDG_DATA_HOME) ? XDG_DATA_HOME : join(homedir(), ".local/share");
  return `unix:${process.geteuid() === 0 ? SERVICE_DATA_DIR : join(data, "folkmoot")}/api.sock`;
}

/** Returns an error unless the connection leads to a trusted user. `path` is that of a Unix socket. */
export function checkOwner(socket: Socket, path: string | undefined): Error | undefined {
  try {
    // The owner of the directory could have replaced the socket since the connection was made.
    const users = path ? [statSync(path).uid, statSync(dirname(path)).uid] : usersAtOtherEnd(socket);
    if (!users.length) return new Error(`the system does not tell which user listens there. ${CURE}`);
    const stranger = users.find((user) => !trustedUsers().includes(user));
    if (stranger === undefined) return undefined;
    return new ForeignOwner(`it belongs to the user with the id ${stranger}. ${CURE}`);
  } catch (error) {
    return error as Error;
  }
}

/**
 * Where a node cannot find the user of a connection, its own user sends the secret in a private file as a token.
 * Returns a function that gives this header. src/system/private.rs has the same rule, and explains it.
 */
export function secretHeaders(): (url: string) => Record<string, string> {
  const folder = join(process.env.HOME ?? "", ".folkmoot");
  if (!isAbsolute(folder) || (process.platform === "linux" && !existsSync(folder))) return () => ({});
  return (url): Record<string, string> => {
    const port = /^http:\/\/127\.0\.0\.1:(\d+)(\/|$)/.exec(url)?.[1];
    try {
      return port ? { authorization: `Bearer ${readFileSync(join(folder, port), "ascii")}` } : {};
    } catch {
      return {};
    }
  };
}

/** src/terminal/local.rs has the same rule, and explains it. */
function trustedUsers(): number[] {
  const users = [0, process.geteuid!()];
  if (process.geteuid!() === 0 && process.env.SUDO_UID) users.push(Number(process.env.SUDO_UID));
  if (existsSync(SERVICE_DATA_DIR)) users.push(statSync(SERVICE_DATA_DIR).uid);
  return users;
}

function usersAtOtherEnd(socket: Socket): number[] {
  for (let read = 0; read < READS_MAX; read++) {
    const users = usersInTable("/proc/net/tcp", [], socket) ?? usersInTable("/proc/net/tcp6", MAPPED, socket);
    if (users) return users;
  }
  return [];
}

/** Returns undefined if the table lacks the other end of `socket`. */
function usersInTable(table: string, prefix: number[], socket: Socket): number[] | undefined {
  if (!existsSync(table) || !socket.remoteAddress || !socket.localAddress) return undefined;
  const end = asInTable(prefix, socket.remoteAddress, socket.remotePort!);
  const remote = asInTable(prefix, socket.localAddress, socket.localPort!);
  const anyAddress = end.replace(/^\w+/, (digits) => "0".repeat(digits.length));
  const listeners: number[] = [];
  for (const line of readFileSync(table, "latin1").split("\n")) {
    const [, local, peer, state, , , , user, , inode] = line.trim().split(/\s+/);
    if (state === LISTEN && (local === end || local === anyAddress)) listeners.push(Number(user));
    if (local === end && peer === remote && (state === ESTABLISHED || state === SYN_RECEIVED)) {
      // Until a process accepts a connection, Linux can list it as root's. The table begins with the listeners.
      return inode === "0" ? listeners : [Number(user)];
    }
  }
  return undefined;
}

function asInTable(prefix: number[], address: string, port: number): string {
  const bytes = Buffer.from([...prefix, ...address.split(".").map(Number)]);
  if (endianness() === "LE") bytes.swap32();
  return `${bytes.toString("hex")}:${port.toString(16).padStart(4, "0")}`.toUpperCase();
}
