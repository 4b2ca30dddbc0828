// The entry point for Node. It uses undici, because the built-in `fetch` takes no CA, and Node 20 has no WebSocket.

import { setMaxListeners } from "node:events";
import { readFileSync } from "node:fs";
import * as undici from "undici";

import * as portable from "./client.js";
import { Unavailable, Untrusted } from "./errors.js";
import { CONNECT_TIMEOUT_MS, type Platform } from "./nodes.js";
import { checkOptions } from "./options.js";

export * from "./index.js";

export interface ClientOptions extends portable.ClientOptions {
  /** A file with the output of `folkmoot keys ca`. The default is `FOLKMOOT_CA_FILE`, or else the CAs of Node. */
  caFile?: string;
}

export class Client extends portable.Client {
  constructor(options: ClientOptions = {}) {
    checkOptions("new Client", options, [...portable.OPTIONS, "caFile"]);
    const { caFile, ...rest } = options;
    const { FOLKMOOT_API, FOLKMOOT_TOKEN, FOLKMOOT_CA_FILE } = process.env;
    const nodes = options.nodes ?? (FOLKMOOT_API || "http://127.0.0.1:7117");
    super({ ...rest, nodes, token: options.token ?? FOLKMOOT_TOKEN }, platform(caFile ?? FOLKMOOT_CA_FILE));
  }
}

function platform(caFile: string | undefined): Platform {
  const ca = caFile ? readFileSync(caFile) : undefined;
  const connector = undici.buildConnector({ ca, timeout: CONNECT_TIMEOUT_MS });
  // Only the errors of the connector prove that a request was not sent.
  const unconnected = new WeakSet<Error>();
  const dispatcher = new undici.Agent({
    connect: (options, callback) =>
      connector(options, (...result) => {
        if (result[0]) unconnected.add(result[0]);
        callback(...result);
      }),
  });
  return {
    fetch: (url, init) => undici.fetch(url, { ...(init as object), dispatcher }) as Promise<any>,
    unsent(url, failure) {
      const cause = (failure as Error).cause as NodeJS.ErrnoException;
      if (!unconnected.has(cause)) return undefined;
      if (!/CERT|UNABLE_TO_VERIFY/.test(cause.code ?? "")) {
        return new Unavailable(`cannot reach ${url}: ${cause.code ?? cause.message}`, { cause });
      }
      const advice = "Save the output of `folkmoot keys ca`, and pass it as `caFile`";
      return new Untrusted(`cannot trust ${url}: ${cause.message}. ${advice}`, { cause });
    },
    socket: (url, headers) => new undici.WebSocket(url, { headers, dispatcher }) as any,
    needsLogin: false,
    attach(closing) {
      // Each open request and subscription listens to this signal.
      setMaxListeners(0, closing);
      closing.addEventListener("abort", () => void dispatcher.destroy());
    },
  };
}
