import * as http from "node:http";
import * as https from "node:https";
import { createSecureContext, type SecureContextOptions } from "node:tls";
import { urlToHttpOptions } from "node:url";
import { type DescMessage, type DescMethod, fromBinary, fromJson, type MessageShape } from "@bufbuild/protobuf";
import { type Abort, onAbort } from "../core/abort.js";
import { now } from "../core/clock.js";
import { AlmanacError, invalid, type Reason, refusal, reported, TransportError } from "../core/errors.js";
import { activeTraceparent } from "../core/tracing.js";
import { Cluster } from "../gen/almanac/v1/cluster_pb.js";
import { FrameReader, LineReader, type Part } from "./frames.js";
import { requiredLevel } from "./level.js";
import type { Membership } from "./membership.js";
import { Failure } from "./retry.js";

/** Certificates and keys in PEM format, as in Node's module `tls`. */
export type TlsOptions = Pick<SecureContextOptions, "ca" | "cert" | "key">;

/** One request to one node. */
export interface Attempt {
  readonly endpoint: string;
  readonly signal: Abort;
  /** When the node should give up, on the monotonic clock. */
  readonly deadline?: number | undefined;
  /** Is called whenever a part of the response arrives. */
  readonly onBytes?: () => void;
  token?: string | undefined;
}

interface Address extends Pick<http.RequestOptions, "host" | "port"> {
  readonly pathPrefix: string;
}

const framesType = "application/x-protobuf-frames";
const streamTypes = [framesType, "application/x-ndjson"];

/** Behind some proxies, only this line distinguishes a complete stream from a broken one. */
const endMarker = '{"@end":true}';

/** An idle connection is closed before a proxy is likely to do so. */
const idleTimeout = 4000;

/** Sends single requests in the Connect protocol. It throws a Failure, and never retries. */
export class Http {
  readonly #plain: http.Agent;
  readonly #secure: https.Agent;
  /** Parsing a URL for each request would be a large part of its cost. */
  readonly #addresses = new Map<string, Address>();
  readonly #membership: Membership;
  readonly #onTime: (clusterTime: number) => void;

  constructor(tls: TlsOptions | undefined, membership: Membership, onTime: (clusterTime: number) => void) {
    const pooling = { keepAlive: true, timeout: idleTimeout, noDelay: true };
    this.#plain = new http.Agent(pooling);
    this.#secure = new https.Agent(tls ? { ...pooling, secureContext: createSecureContext(tls) } : pooling);
    this.#membership = membership;
    this.#onTime = onTime;
  }

  close(): void {
    this.#plain.destroy();
    this.#secure.destroy();
  }

  /**
   * Sends a request for no cluster, which a node rejects with the ID of its own. It returns "" for
   * any other response, and undefined if there is none. It closes its connection, so that a load
   * balancer can choose another node for the next one.
   */
  async clusterId(attempt: Attempt): Promise<string | undefined> {
    const headers = { "content-type": "application/proto", "almanac-cluster": "none", connection: "close" };
    try {
      const response = await this.#send(attempt, Cluster.method.level, headers, new Uint8Array());
      await readAll(response, attempt);
      return String(response.headers["almanac-cluster"] ?? "");
    } catch {
      return undefined;
    }
  }

  /** Makes a unary call, with messages in protobuf's binary format. */
  async unary(attempt: Attempt, method: DescMethod, body: Uint8Array): Promise<Uint8Array> {
    try {
      return await readAll(await this.#post(attempt, method, body, ["application/proto"]), attempt);
    } catch (error) {
      throw networkFailure(attempt, error);
    }
  }

  /** Makes a call whose response is a sequence of messages, each after its length. */
  async frames(
    attempt: Attempt,
    method: DescMethod,
    body: Uint8Array,
    receive: (frame: Uint8Array) => void,
  ): Promise<void> {
    try {
      const response = await this.#post(attempt, method, body, [framesType]);
      const reader = new FrameReader();
      for await (const chunk of response) {
        attempt.onBytes?.();
        for (const part of reader.push(chunk)) {
          if (typeof part !== "string") receive(part);
        }
      }
    } catch (error) {
      throw networkFailure(attempt, error);
    }
  }

  /** Makes a streaming call, and yields each message of the response. */
  async *stream<O extends DescMessage>(
    attempt: Attempt,
    method: DescMethod & { readonly output: O },
    body: Uint8Array,
  ): AsyncGenerator<MessageShape<O>> {
    let complete = false;
    try {
      const response = await this.#post(attempt, method, body, streamTypes, "; end-marker=true");
      const reader = hasType(response, framesType) ? new FrameReader() : new LineReader();
      for await (const chunk of response) {
        attempt.onBytes?.();
        for (const part of reader.push(chunk)) {
          complete ||= part === endMarker;
          if (complete) continue; // reading on to the end keeps the connection usable
          attempt.signal.throwIfAborted();
          yield decode<O>(method.output, part);
        }
      }
      if (!complete) throw new Error("the stream ended before it was complete");
    } catch (error) {
      if (!complete) throw networkFailure(attempt, error);
    }
  }

  async #post(
    attempt: Attempt,
    method: DescMethod,
    body: Uint8Array,
    types: readonly string[],
    params = "",
  ): Promise<http.IncomingMessage> {
    const { endpoint, deadline, token } = attempt;
    const headers: Record<string, string> = { "content-type": "application/proto", accept: types.join(", ") + params };
    const traceparent = activeTraceparent();
    if (traceparent) headers.traceparent = traceparent;
    if (token) headers.authorization = `Bearer ${token}`;
    if (deadline) headers["connect-timeout-ms"] = `${Math.max(Math.round(deadline - now()), 1)}`;
    this.#membership.addHeaders(headers);
    const response = await this.#send(attempt, method, headers, body);

    const { statusCode = 0, headers: received } = response;
    try {
      const { "almanac-cluster": id, "almanac-nodes": nodes } = received as Record<string, string | undefined>;
      this.#membership.observe(endpoint, statusCode, id, nodes);
    } catch (failure) {
      response.destroy();
      throw failure;
    }
    const clusterTime = Number(received["almanac-time"]);
    if (clusterTime > 0) this.#onTime(clusterTime);
    if (statusCode === 200 && types.some((type) => hasType(response, type))) return response;
    const error = parseError(await readAll(response, attempt));
    throw typeof error?.reason === "string" ? new Failure(bodyError(error)) : foreignFailure(endpoint, statusCode);
  }

  #send(
    { endpoint, signal }: Attempt,
    method: DescMethod,
    headers: Record<string, string>,
    body: Uint8Array,
  ): Promise<http.IncomingMessage> {
    const { host, port, pathPrefix } = this.#addressOf(endpoint);
    const path = `${pathPrefix}/${method.parent.typeName}/${method.name}`;
    const [protocol, agent] = endpoint.startsWith("https:") ? [https, this.#secure] : [http, this.#plain];
    return new Promise((resolve, reject) => {
      const request = protocol.request({ host, port, path, method: "POST", headers, agent }, resolve);
      const removeListener = onAbort(signal, () => {
        reject(signal.reason);
        request.destroy();
      });
      request.on("error", reject).on("close", removeListener).end(body);
    });
  }

  #addressOf(endpoint: string): Address {
    let address = this.#addresses.get(endpoint);
    if (!address) {
      const url = new URL(endpoint);
      const { hostname, port } = urlToHttpOptions(url);
      address = { host: hostname, port, pathPrefix: endpoint.slice(url.origin.length) };
      this.#addresses.set(endpoint, address);
    }
    return address;
  }
}

function hasType(response: http.IncomingMessage, type: string): boolean {
  return response.headers["content-type"]?.startsWith(type) ?? false;
}

/** Returns the message in a part of a stream, or throws its error. */
function decode<O extends DescMessage>(schema: O, part: Part): MessageShape<O> {
  if (typeof part !== "string") return fromBinary(schema, part);
  const json = JSON.parse(part);
  if (typeof json.error === "string") throw new Failure(bodyError(json));
  return fromJson(schema, json, { ignoreUnknownFields: true });
}

async function readAll(response: http.IncomingMessage, { signal, onBytes }: Attempt): Promise<Uint8Array> {
  const chunks: Uint8Array[] = [];
  response.on("data", (chunk) => {
    chunks.push(chunk);
    onBytes?.();
  });
  await new Promise((resolve, reject) => {
    if (response.destroyed) reject(new Error("the response was cut short"));
    response.on("end", resolve).on("error", reject);
  });
  signal.throwIfAborted(); // An aborted response can look complete.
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
  return reported(reason, error, { remedy, retryAfter: retry_after_ms, refused: refused && refusal(refused) });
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
  const remedy = status === 426 ? useTls : `${checkEndpoint}, and that the cluster has feature level ${requiredLevel}`;
  const error = new TransportError(foreignReasons[status] ?? "unimplemented", message, { remedy });
  return new Failure(error, status < 400 ? "unknown" : "rejected");
}

function networkFailure({ endpoint, signal }: Attempt, thrown: unknown): Failure {
  if (thrown instanceof Failure) return thrown;
  if (signal.aborted) return new Failure(signal.reason, "unknown");
  // If the host name has several addresses, there is an error for each.
  const cause: NodeJS.ErrnoException = (thrown as AggregateError).errors?.[0] ?? thrown;
  const { code = "", syscall = "" } = cause;
  const fail = (reason: Reason, remedy: string): AlmanacError =>
    new TransportError(reason, `the connection to ${endpoint} failed: ${cause.message}`, { remedy, cause });
  if (
    /CERT|^UNABLE_TO_|^ERR_SSL_(WRONG_VERSION|.*UNKNOWN_CA)/.test(code) ||
    /wrong version number/.test(cause.message)
  ) {
    return new Failure(fail("unauthenticated", "check the option tls, and that the node uses TLS"), "not sent");
  }
  const unsent = ["connect", "getaddrinfo"].includes(syscall);
  return new Failure(fail("unavailable", checkEndpoint), unsent ? "not sent" : "unknown");
}
