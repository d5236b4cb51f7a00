import type {
  DescMessage,
  DescMethodServerStreaming,
  DescMethodUnary,
  MessageInitShape,
  MessageShape,
} from "@bufbuild/protobuf";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { AlmanacError, closedError, invalid } from "../core/errors.js";
import { type Duration, millis } from "../core/values.js";
import { Cluster } from "../gen/almanac/v1/cluster_pb.js";
import type { RequestId } from "../gen/almanac/v1/request_pb.js";
import { estimateSize, kindOf, Windows } from "./admission.js";
import { Call, type ConnectionState, type Policy } from "./call.js";
import { parseEndpoint } from "./http.js";
import { featureTooNew, newerFields, type Requirement } from "./level.js";
import { Multiplexer } from "./multiplexer.js";
import { afterUnknownOutcome, Failure } from "./retry.js";
import { Rotation } from "./rotation.js";
import { type Credentials, mayReceive, Session } from "./session.js";
import type { Place } from "./window.js";

/** Makes calls to a cluster, with retries and with failover between its nodes. */
export class Connection implements ConnectionState {
  readonly session: Session;
  readonly timeout: number;
  readonly endpoints: readonly string[];
  readonly nodes: Rotation;
  readonly windows = new Windows();
  readonly #multiplexer: Multiplexer;
  readonly #closed = new AbortController();

  constructor(endpoints: readonly string[], timeout: Duration, credentials: Credentials) {
    if (endpoints.length === 0) throw invalid("at least one endpoint is required");
    const parsed = endpoints.map((endpoint) => parseEndpoint(endpoint.trim(), credentials.tls !== undefined));
    this.endpoints = [...new Set(parsed)];
    const exposed = this.endpoints.find((endpoint) => !mayReceive(endpoint, credentials));
    if (exposed) {
      const remedy = "use TLS, or set the option insecure if you trust the network";
      throw invalid(`the credentials would be sent to ${exposed} in clear text`, remedy);
    }
    this.timeout = millis(timeout);
    this.session = new Session(this.endpoints, credentials, this.closed);
    const first = Math.floor(Math.random() * this.endpoints.length); // spreads clients over the nodes
    this.nodes = new Rotation(this.session.membership, this.endpoints[first] as string);
    this.#multiplexer = new Multiplexer(this.session.http);
  }

  get closed(): AbortSignal {
    return this.#closed.signal;
  }

  close(): void {
    this.#closed.abort(closedError());
    this.session.http.close();
  }

  /**
   * Makes a unary call, and gives a write its request ID. The function `check` can make a response
   * count as a failure, by throwing one. It learns whether an earlier attempt may have taken
   * effect.
   */
  async call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    init: MessageInitShape<I>,
    policy: Policy,
    check?: (response: MessageShape<O>, uncertain: boolean) => void,
  ): Promise<MessageShape<O>> {
    const message = create(method.input, init) as MessageShape<I> & { requestId?: RequestId | undefined };
    const request = message === init ? { ...message } : message; // The caller's own message must not change.
    for (const field of newerFields(method.input, request)) await this.requireLevel(field, policy);
    const needsId = policy.kind !== "read" && "requestId" in method.input.field;
    const window = policy.urgent ? undefined : this.windows.of(method, policy.kind === "read");
    const call = new Call(this, policy, needsId || policy.kind !== "write", window);
    let place: Place | undefined;
    if (window && policy.waited === undefined) {
      const bytes = estimateSize(init);
      place =
        window.tryEnter(bytes, call.deadline) ??
        (await new Promise<Place>((admit, fail) =>
          window.wait(kindOf(method, request), bytes, call.deadline, policy.signal, admit, fail),
        ));
    }
    let failure: { error: unknown } | undefined;
    try {
      return await this.#retry(call, method, request, needsId, check);
    } catch (error) {
      failure = { error };
      throw error;
    } finally {
      if (place) window?.leave(place, failure);
    }
  }

  /**
   * Throws unless all nodes know a feature. It first asks the cluster again, because an upgrade may
   * have ended.
   */
  async requireLevel(requirement: Requirement, { signal, timeout, urgent = false }: Policy): Promise<void> {
    const atLeast = requirement.level;
    if (this.session.level >= atLeast) return;
    const { level } = await this.call(Cluster.method.level, { atLeast }, { kind: "read", signal, timeout, urgent });
    this.session.raiseLevel(level);
    if (this.session.level < atLeast) throw featureTooNew(requirement, this.session.level);
  }

  /** Makes the attempts of a unary call. */
  async #retry<I extends DescMessage, O extends DescMessage>(
    call: Call,
    method: DescMethodUnary<I, O>,
    request: MessageShape<I> & { requestId?: RequestId | undefined },
    needsId: boolean,
    check?: (response: MessageShape<O>, uncertain: boolean) => void,
  ): Promise<MessageShape<O>> {
    for (;;) {
      const attempt = call.begin(false);
      const earlierId = request.requestId;
      try {
        await this.session.prepare(attempt);
        if (needsId) {
          request.requestId = earlierId ? { ...earlierId } : this.session.ids.next();
          request.requestId.again = call.uncertain;
        }
        const body = encode(method.input, request);
        const shared = await this.#multiplexer.send(attempt, method, body);
        const response =
          (shared as MessageShape<O> | undefined) ??
          fromBinary(method.output, await this.session.http.unary(attempt, method, body));
        check?.(response, call.uncertain);
        return response;
      } catch (failure) {
        // An ID that no node has seen is discarded, because it could expire during the outage.
        if (failure instanceof Failure && failure.outcome === "not sent") request.requestId = earlierId;
        await call.retryAfter(attempt, failure);
      } finally {
        call.end();
      }
    }
  }

  /**
   * Makes a streaming call. The timeout limits each period without a message. Each attempt sends
   * the request as it is then, so the caller of a repeatable stream must update it as messages
   * arrive. An endless stream outlasts any outage once it has started.
   */
  async *stream<I extends DescMessage, O extends DescMessage>(
    method: DescMethodServerStreaming<I, O>,
    request: MessageShape<I>,
    policy: Policy & { readonly endless?: boolean },
  ): AsyncGenerator<MessageShape<O>, void> {
    for (const field of newerFields(method.input, request)) await this.requireLevel(field, policy);
    const call = new Call(this, policy, policy.kind !== "write");
    let started = false;
    for (;;) {
      const attempt = call.begin(true);
      try {
        await this.session.prepare(attempt);
        for await (const response of this.session.http.stream<O>(attempt, method, encode(method.input, request))) {
          started = true;
          call.pause();
          yield response;
          call.resume(policy.endless ?? false);
        }
        if (!policy.endless) return;
        throw new Failure(new AlmanacError("unavailable", `${attempt.endpoint} ended the stream`));
      } catch (failure) {
        if (started && policy.kind === "write" && failure instanceof Failure) throw afterUnknownOutcome(failure.error);
        await call.retryAfter(attempt, failure);
      } finally {
        call.end();
      }
    }
  }
}

function encode<I extends DescMessage>(schema: I, request: MessageShape<I>): Uint8Array {
  try {
    return toBinary(schema, request);
  } catch (error) {
    throw invalid((error as Error).message); // an argument has the wrong type
  }
}
