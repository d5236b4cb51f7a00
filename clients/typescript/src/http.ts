import type { SecureContextOptions } from "node:tls";
import type { DescMethod } from "@bufbuild/protobuf";
import { abortable, onAbort } from "./abort.js";
import { AlmanacError, invalid, type Reason, reported, TransportError } from "./errors.js";
import { Failure } from "./retry.js";
import { activeTraceparent } from "./trace.js";

/** Certificates and keys in PEM format, as in Node's module `tls`. */
export type TlsOptions = Pick<SecureContextOptions, "ca" | "cert" | "key">;

/** One request to one node. */
export interface Attempt {
  readonly endpoint: string;
  readonly signal: AbortSignal;
  /** When the node should give up, on the clock of performance.now. */
  readonly deadline?: number | undefined;
  /** Is called whenever a part of the response arrives. */
  readonly onBytes?: () => void;
  token?: string | undefined;
}

/** Behind some proxies, only this line distinguishes a complete stream from a broken one. */
const endMarker = '{"@end":true}';

/** Sends single requests in the Connect protocol. It throws a Failure, and never retries. */
export class Http {
  readonly #fetch: (url: string, init: RequestInit) => Promise<Response> = (url, init) => fetch(url, init);
  readonly #onTime: (clusterTime: number) => void;
  readonly close: () => Promise<void> = async () => {};

  constructor(tls: TlsOptions | undefined, onTime: (clusterTime: number) => void) {
    this.#onTime = onTime;
    if (!tls) return;
    // The global fetch accepts no certificates, so this uses the package that implements it.
    const undici = require("undici");
    const secureContext = require("node:tls").createSecureContext(tls);
    const dispatcher = new undici.Agent({ connect: { secureContext } });
    this.#fetch = (url, init) => undici.fetch(url, { ...init, dispatcher });
    this.close = () => dispatcher.destroy();
  }

  /** Makes a unary call, with messages in protobuf's binary format. */
  async unary(attempt: Attempt, method: DescMethod, body: Uint8Array): Promise<Uint8Array> {
    try {
      const response = await this.#post(attempt, method, body, "application/proto");
      return await readAll(response, attempt);
    } catch (error) {
      throw networkFailure(attempt, error);
    }
  }

  /** Makes a streaming call, and yields each line of the response as parsed JSON. */
  async *lines(attempt: Attempt, method: DescMethod, body: Uint8Array): AsyncGenerator<object> {
    let complete = false;
    try {
      const response = await this.#post(attempt, method, body, "application/x-ndjson", "; end-marker=true");
      let partial = "";
      const decoder = new TextDecoder();
      for await (const chunk of read(response, attempt)) {
        const lines = decoder.decode(chunk, { stream: true }).split("\n");
        lines[0] = partial + lines[0];
        partial = lines.pop() ?? "";
        for (const line of lines.filter((line) => line.trim())) {
          complete ||= line === endMarker;
          if (complete) continue; // reading on to the end keeps the connection usable
          attempt.signal.throwIfAborted();
          const message = JSON.parse(line);
          if (typeof message.error === "string") throw new Failure(bodyError(message));
          yield message;
        }
      }
      if (!complete) throw new Error("the stream ended before it was complete");
    } catch (error) {
      if (!complete) throw networkFailure(attempt, error);
    }
  }

  async #post(attempt: Attempt, method: DescMethod, body: Uint8Array, accept: string, params = ""): Promise<Response> {
    const { endpoint, signal, deadline, token } = attempt;
    const headers: Record<string, string> = { "content-type": "application/proto", accept: accept + params };
    const traceparent = activeTraceparent();
    if (traceparent) headers.traceparent = traceparent;
    if (token) headers.authorization = `Bearer ${token}`;
    if (deadline) headers["connect-timeout-ms"] = `${Math.max(Math.round(deadline - performance.now()), 1)}`;
    const url = `${endpoint}/${method.parent.typeName}/${method.name}`;
    const request = this.#fetch(url, { method: "POST", headers, body, signal, redirect: "error" });
    const response = await abortable(request, signal);

    const clusterTime = Number(response.headers.get("almanac-time"));
    if (clusterTime > 0) this.#onTime(clusterTime);
    if (response.ok && response.headers.get("content-type")?.startsWith(accept)) return response;
    const error = parseError(await readAll(response, attempt));
    throw typeof error?.reason === "string" ? new Failure(bodyError(error)) : foreignFailure(endpoint, response.status);
  }
}

/**
 * Yields a response's body until the signal aborts. Every body must be read through this function,
 * because fetch refers to the signal only weakly, and ignores it after a garbage collection.
 */
async function* read(response: Response, { signal, onBytes }: Attempt): AsyncGenerator<Uint8Array> {
  const reader = response.body?.getReader();
  if (!reader) return;
  const cancel = (): void => void reader.cancel().catch(() => {}); // closes an unfinished response
  const removeListener = onAbort(signal, cancel);
  try {
    for (;;) {
      const { done, value } = await reader.read();
      signal.throwIfAborted(); // a cancelled body looks complete
      if (done) return;
      onBytes?.();
      yield value;
    }
  } finally {
    removeListener();
    cancel();
  }
}

async function readAll(response: Response, attempt: Attempt): Promise<Uint8Array> {
  const chunks: Uint8Array[] = [];
  for await (const chunk of read(response, attempt)) chunks.push(chunk);
  return new Uint8Array(Buffer.concat(chunks));
}

/** Turns "host", "host:port" or a URL into a URL without a trailing slash. */
export function parseEndpoint(endpoint: string, secure: boolean): string {
  const text = endpoint.includes("://") ? endpoint : `${secure ? "https" : "http"}://${endpoint}`;
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (url?.username || url?.password)
    throw invalid("an endpoint must not contain credentials", "set user and password");
  if (!url || !/^https?:$/.test(url.protocol) || url.search || url.hash) {
    throw invalid(
      `the endpoint "${endpoint}" is invalid`,
      'use a form such as "localhost:7402" or "https://host:7402"',
    );
  }
  if (secure && url.protocol === "http:") throw invalid(`the option tls is set, but "${endpoint}" does not use https`);
  if (!endpoint.includes("://") && !/:\d+(\/|$)/.test(endpoint)) url.port = "7402";
  return url.href.replace(/\/$/, "");
}

/** Reports whether other machines are unable to read the requests to a parsed endpoint. */
export function isPrivate(endpoint: string): boolean {
  const { protocol, hostname } = new URL(endpoint);
  return protocol === "https:" || /^(localhost|127(\.\d+){3}|\[::1\])$/.test(hostname);
}

interface ErrorBody {
  error: string;
  reason: string;
  remedy?: string;
  retry_after_ms?: number;
  refused?: { item?: number; answer?: string; reason?: string };
}

function parseError(body: Uint8Array): ErrorBody | undefined {
  try {
    return JSON.parse(new TextDecoder().decode(body));
  } catch {
    return undefined;
  }
}

function bodyError({ error, reason, remedy, retry_after_ms, refused }: ErrorBody): AlmanacError {
  const answer = refused?.answer?.replace(/^(PUBLISH_OUTCOME|EVENT_ANSWER|ACK_OUTCOME)_/, "").toLowerCase() ?? "";
  const refusal = refused && { index: refused.item ?? 0, answer, reason: refused.reason ?? "" };
  return reported(reason, error, { remedy, retryAfter: retry_after_ms, refused: refusal });
}

const checkEndpoint = "check that the endpoint is the HTTP address of a running node, by default port 7402";
const useTls = "the node requires TLS: set the option tls";
const foreignReasons: Record<number, Reason> = { 401: "unauthenticated", 403: "permission_denied" };

/** Classifies a response of a proxy, of another program, or of a node of an earlier release. */
function foreignFailure(endpoint: string, status: number): Failure {
  const message = `${endpoint} responded with HTTP status ${status}, but not in the format that this client needs`;
  if (status >= 500 || [408, 429, 499].includes(status)) {
    return new Failure(new AlmanacError("unavailable", message), "unknown");
  }
  if (status === 413) return new Failure(new AlmanacError("too_large", message, { remedy: "send a smaller request" }));
  const remedy = status === 426 ? useTls : `${checkEndpoint}, and that the cluster has feature level 5`;
  const error = new TransportError(foreignReasons[status] ?? "unimplemented", message, { remedy });
  return new Failure(error, status < 400 ? "unknown" : "rejected");
}

function networkFailure({ endpoint, signal }: Attempt, thrown: unknown): Failure {
  if (thrown instanceof Failure) return thrown;
  if (signal.aborted) return new Failure(signal.reason, "unknown");
  // fetch wraps the cause, which is a list if the host name has several addresses.
  const wrapped = ((thrown as Error).cause ?? thrown) as Error & { errors?: Error[] };
  const cause: NodeJS.ErrnoException = wrapped.errors?.[0] ?? wrapped;
  const { code = "", syscall = "" } = cause;
  const fail = (reason: Reason, remedy: string): AlmanacError =>
    new TransportError(reason, `the connection to ${endpoint} failed: ${cause.message}`, { remedy, cause });
  if (/CERT|^UNABLE_TO_|^ERR_SSL_(WRONG_VERSION|.*UNKNOWN_CA)/.test(code)) {
    return new Failure(fail("unauthenticated", "check the option tls, and that the node uses TLS"), "not sent");
  }
  const unsent = ["connect", "getaddrinfo"].includes(syscall) || code === "UND_ERR_CONNECT_TIMEOUT";
  return new Failure(fail("unavailable", checkEndpoint), unsent ? "not sent" : "unknown");
}
