// Sends one request in Node. It uses the lowest layer of undici, because `fetch` costs several times as much CPU time.

import { promisify } from "node:util";
import { gunzip } from "node:zlib";
import type { Dispatcher } from "undici";

import type { HttpRequest, HttpResponse } from "./nodes.js";

/** A path with any other character must be encoded first. */
const ENCODED = /^[\w.~!$&'()*+,;=:@/?%-]*$/;

/** Resolves with the whole answer, and follows no redirect. It closes the connection if the request's scope aborts. */
export function dispatch(
  dispatcher: Dispatcher,
  origin: string,
  path: string,
  { method, body, scope }: HttpRequest,
  headers: Record<string, string>,
): Promise<HttpResponse> {
  return new Promise((resolve, reject) => {
    scope.throwIfAborted();
    const response = new BufferedResponse();
    let cut: (() => void) | undefined;
    const stopListening = scope.listen(() => {
      reject(scope.reason);
      cut?.();
    });
    const options = {
      origin,
      path: encoded(origin, path),
      method,
      headers,
      body,
      // The scope has the time limit, so undici needs no timers.
      headersTimeout: 0,
      bodyTimeout: 0,
      // By default, undici closes the connection after a DELETE with a body, such as the release of a lock.
      reset: false,
    };
    dispatcher.dispatch(options as Dispatcher.DispatchOptions, {
      onConnect(abort) {
        // The scope may have aborted while the request waited for a connection.
        if (scope.aborted) abort();
        cut = abort;
      },
      onHeaders(status, rawHeaders) {
        response.status = status;
        response.headers = new RawHeaders(rawHeaders);
        return true;
      },
      onData(chunk) {
        response.chunks.push(chunk);
        return true;
      },
      onComplete() {
        stopListening();
        resolve(response);
      },
      onError(error) {
        stopListening();
        reject(error);
      },
    });
  });
}

function encoded(origin: string, path: string): string {
  if (ENCODED.test(path)) return path;
  const url = new URL(origin + path);
  return url.pathname + url.search;
}

class BufferedResponse implements HttpResponse {
  status = 0;
  headers!: RawHeaders;
  readonly chunks: Buffer[] = [];

  get ok(): boolean {
    return this.status >= 200 && this.status < 300;
  }

  async text(): Promise<string> {
    const body = this.chunks.length === 1 ? this.chunks[0]! : Buffer.concat(this.chunks);
    const isCompressed = body.length > 0 && this.headers.get("content-encoding") === "gzip";
    return (isCompressed ? await promisify(gunzip)(body) : body).toString();
  }
}

/** Decodes only the headers that somebody asks for. */
class RawHeaders {
  /** `parts` has each name, followed by its value. */
  constructor(private parts: Buffer[]) {}

  /** `name` must be in lower case. */
  get(name: string): string | null {
    for (let at = 0; at < this.parts.length; at += 2) {
      const given = this.parts[at]!;
      if (given.length !== name.length || given.toString("latin1").toLowerCase() !== name) continue;
      return this.parts[at + 1]!.toString("latin1").trim();
    }
    return null;
  }
}
