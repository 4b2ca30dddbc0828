// The entry point for Node. It uses undici, because the built-in `fetch` takes no CA, and Node 20 has no WebSocket.

import { AsyncLocalStorage } from "node:async_hooks";
import { readFileSync } from "node:fs";
import type { Socket } from "node:net";
import type { TLSSocket } from "node:tls";
import * as undici from "undici";

import * as portable from "./client.js";
import { CONNECTIONS_MAX } from "./connections.js";
import { dispatch } from "./dispatch.js";
import { Unavailable, Untrusted } from "./errors.js";
import type { Mark } from "./marks.js";
import { CONNECT_TIMEOUT_MS, type Platform, isLocal, socketUrl } from "./nodes.js";
import { checkOptions } from "./options.js";
import { ForeignOwner, checkOwner, secretHeaders } from "./owners.js";
import { delayExit } from "./signals.js";
import { caFileOf, distrust, inheritedLocks, targetOf } from "./target.js";

export * from "./index.js";

const FAKE_TIMERS =
  "fake timers can make this client hang, because its HTTP library needs real ones. " +
  'Call `jest.useFakeTimers({ doNotFake: ["setImmediate", "queueMicrotask"] })`, or leave both out of `toFake`';

const marks = new AsyncLocalStorage<Mark[]>();

export interface ClientOptions extends portable.ClientOptions {
  /** A file that `folkmoot keys show --ca` wrote. The default is `FOLKMOOT_CA_FILE`, or else the CAs of Node. */
  caFile?: string;
}

export class Client extends portable.Client {
  constructor(options: ClientOptions = {}) {
    checkOptions("new Client", options, [...portable.OPTIONS, "caFile"]);
    const { caFile, ...rest } = options;
    const { caHash, isDefault = false, ...target } = targetOf(options.nodes, options.token);
    super({ ...rest, ...target }, platform(caHash ? undefined : caFileOf(caFile), caHash, isDefault));
  }
}

/** The connections of one pool to one node. Behind a proxy, each path has a `prefix`. */
interface Route {
  agent: undici.Agent;
  origin: string;
  prefix: string;
  encoding: string;
}

function platform(caFile: string | undefined, caHash: Buffer | undefined, isDefault: boolean): Platform {
  // With a client string, `distrust` checks each connection. A resumed session would show it no certificates.
  const trust = caHash ? { rejectUnauthorized: false, maxCachedSessions: 0 } : caFile && { ca: readFileSync(caFile) };
  // Only the errors of the connector prove that a request was not sent.
  const unconnected = new WeakSet<Error>();
  const routes = new Map<string, Route>();
  // An agent forgets a WebSocket. If its node is frozen, it would never close, and keep the program running.
  const sockets = new Set<Socket>();
  const secretOf = secretHeaders();
  let hasWarnedOfTimers = false;

  function newAgent(socketPath: string | undefined, connections?: number): undici.Agent {
    const connector = undici.buildConnector({ ...trust, socketPath, timeout: CONNECT_TIMEOUT_MS });
    const connect: typeof connector = (options, callback) =>
      connector(options, (failure, socket) => {
        const reason = socket && caHash && options.protocol === "https:" && distrust(socket as TLSSocket, caHash);
        let error = reason ? Object.assign(new Error(reason), { code: "CERT_UNTRUSTED" }) : failure;
        if (socket && isDefault) error ??= checkOwner(socket, socketPath) ?? null;
        if (socket) sockets.add(socket.once("close", () => sockets.delete(socket)));
        if (!error) return callback(null, socket!);
        socket?.destroy();
        unconnected.add(error);
        callback(error, null);
      });
    return new undici.Agent({ connect, connections });
  }

  /**
   * Each pool has its own limit. A limit on requests is not enough: undici frees a connection only a moment after its
   * answer, and would open another one for the next request.
   */
  function route(url: string, pool: string, connections?: number): Route {
    const key = `${pool} ${url}`;
    if (!routes.has(key)) {
      const socketPath = /^unix:(.+)/s.exec(url)?.[1];
      const base = socketPath ? "http://localhost" : url;
      const { origin } = new URL(base);
      // On this host, compression would only cost time.
      const encoding = isLocal(base) ? "identity" : "gzip";
      const agent = newAgent(socketPath, connections);
      routes.set(key, { agent, origin, prefix: base.slice(origin.length), encoding });
    }
    return routes.get(key)!;
  }

  return {
    fetch(url, init, node, lane) {
      const { agent, origin, prefix, encoding } = route(node, lane, CONNECTIONS_MAX[lane]);
      const headers = Object.assign({ "accept-encoding": encoding }, secretOf(node), init.headers);
      return dispatch(agent, origin, prefix + url.slice(node.length), init, headers);
    },
    unsent(url, failure) {
      const cause = failure as NodeJS.ErrnoException;
      if (!unconnected.has(cause)) return undefined;
      if (cause instanceof ForeignOwner) return new Untrusted(`cannot trust ${url}: ${cause.message}`, { cause });
      if (!/CERT|UNABLE_TO_VERIFY/.test(cause.code ?? "")) {
        return new Unavailable(`cannot reach ${url}: ${cause.code ?? cause.message}`, { cause });
      }
      const advice = "Use a new client string from `folkmoot token create`";
      return new Untrusted(`cannot trust ${url}: ${cause.message}. ${advice}`, { cause });
    },
    socket(url, headers) {
      const { agent, origin, prefix } = route(url, "subscriptions");
      const options = { headers: { ...secretOf(url), ...headers }, dispatcher: agent };
      return new undici.WebSocket(socketUrl(origin + prefix), options) as any;
    },
    warnOfHang(warn) {
      // Jest, Vitest and Sinon all mark their fakes in this way.
      if (hasWarnedOfTimers || !("clock" in setImmediate || "clock" in queueMicrotask)) return;
      hasWarnedOfTimers = true;
      warn(FAKE_TIMERS);
    },
    needsLogin: false,
    hasUnixSockets: true,
    marks,
    heldLocks: inheritedLocks(),
    delayExit,
    attach(closing) {
      closing.listen(() => {
        for (const { agent } of routes.values()) void agent.destroy();
        for (const socket of sockets) socket.destroy();
      });
    },
  };
}
