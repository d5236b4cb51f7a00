import type { MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { create, type DescMessage, type DescMethodUnary, fromBinary, toBinary } from "@bufbuild/protobuf";
import { Abort, abortable, onAbort } from "../core/abort.js";
import { startTimer, stopTimer, wallTime } from "../core/clock.js";
import { AlmanacError, hasReason, invalid } from "../core/errors.js";
import type { Optional } from "../core/values.js";
import { Access } from "../gen/almanac/v1/access_pb.js";
import { Cluster } from "../gen/almanac/v1/cluster_pb.js";
import { type Attempt, Http, isPrivate, type TlsOptions } from "./http.js";
import { clusterTooOld, requiredLevel } from "./level.js";
import { Membership } from "./membership.js";
import { RequestIds } from "./request-ids.js";
import { Failure } from "./retry.js";

export type Credentials = Optional<{
  /** A token from `almanac token create`. */
  token: string;
  /** The user to log in as, with `password`. The client renews the login before it expires. */
  user: string;
  password: string;
  /** Certificates for TLS. With this option, an endpoint without a scheme uses https. */
  tls: TlsOptions;
  /** Allows sending a token or a password to another machine without TLS. */
  insecure: boolean;
}>;

/** Reports whether the credentials, if there are any, may go to an endpoint. */
export function mayReceive(endpoint: string, { token, password, insecure }: Credentials): boolean {
  return (token ?? password) === undefined || insecure === true || isPrivate(endpoint);
}

const setupTimeout = 10_000;
const probeTimeout = 5000;
/** Nodes throttle wrong passwords, so calls share a rejection for this long. */
const rejectionLifetime = 1000;

/** Provides what each request needs: a token, the cluster's time, and a checked feature level. */
export class Session {
  readonly ids = new RequestIds();
  readonly http: Http;
  readonly membership: Membership;
  readonly #login: { user: string; password: string } | undefined;
  readonly #setups = new Map<string, Promise<void>>(); // by endpoint
  readonly #closed: AbortSignal;
  #token: string | undefined;
  #renewAt = Number.POSITIVE_INFINITY;
  #level = 0;

  constructor(endpoints: readonly string[], credentials: Credentials, closed: AbortSignal) {
    const { token, user, password, tls } = credentials;
    if ((user === undefined) !== (password === undefined)) throw invalid("user and password must be set together");
    if (user !== undefined && token !== undefined) throw invalid("user and token must not both be set");
    if (token !== undefined && !/^[!-~]+$/.test(token.trim())) throw invalid("the token is empty or malformed");
    this.membership = new Membership(
      endpoints,
      (address) => this.#probe(address),
      (address) => mayReceive(address, credentials),
    );
    this.http = new Http(tls, this.membership, (time) => this.ids.observe(time));
    this.#closed = closed;
    this.#token = token?.trim();
    if (user !== undefined && password !== undefined) {
      this.#login = { user, password };
      this.#renewAt = 0;
    }
  }

  /** Whether any node has ever accepted this client. */
  get established(): boolean {
    return this.#level > 0;
  }

  /** The cluster's feature level, as last reported. */
  get level(): number {
    return this.#level;
  }

  raiseLevel(level: number): void {
    this.#level = Math.max(this.#level, level);
  }

  /** Gives an attempt its token. Concurrent attempts share one login and one check of the level. */
  async prepare(attempt: Attempt): Promise<void> {
    const { endpoint, signal } = attempt;
    if (!this.membership.admitted(endpoint)) await beforeSending(this.membership.admit(endpoint), signal);
    if (!this.established || !this.ids.current || wallTime() >= this.#renewAt) {
      await beforeSending(this.#setups.get(endpoint) ?? this.#startSetup(endpoint), signal);
    }
    attempt.token = this.#token;
  }

  /**
   * Discards the login of an attempt that a node has rejected. Reports whether a new one may help.
   */
  discardLogin({ token }: Pick<Attempt, "token">): boolean {
    if (!this.#login || !token) return false;
    if (token === this.#token) this.#renewAt = 0;
    return true;
  }

  #startSetup(endpoint: string): Promise<void> {
    const setup = this.#setUp(endpoint);
    const forget = (): boolean => this.#setups.delete(endpoint);
    this.#setups.set(endpoint, setup);
    setup.then(forget, ({ error }: Failure) =>
      hasReason(error, "unauthenticated") ? startTimer(rejectionLifetime, forget).unref() : forget(),
    );
    return setup;
  }

  async #setUp(endpoint: string): Promise<void> {
    const level = await this.#askLevel(endpoint);
    // The cluster's level never falls, but a node that has just started may not know it yet.
    if (!this.established && level < requiredLevel) throw new Failure(clusterTooOld(level));
    if (!this.ids.current) {
      const remedy = "check that a majority of the nodes is running: `almanac cluster status`";
      throw new Failure(new AlmanacError("unavailable", `${endpoint} does not know the cluster's time`, { remedy }));
    }
    this.raiseLevel(level);
  }

  /** Logs in first if that is due. Like any call, it does so again if the login was revoked. */
  async #askLevel(endpoint: string, mayRepeat = true): Promise<number> {
    if (this.#login && wallTime() >= this.#renewAt) {
      const began = wallTime();
      const { token, lastsMs } = await this.#call(endpoint, undefined, Access.method.login, this.#login);
      this.#token = token;
      this.#renewAt = began + Number(lastsMs) * 0.8;
    }
    const token = this.#token;
    try {
      return (await this.#call(endpoint, token, Cluster.method.level, { atLeast: requiredLevel })).level;
    } catch (failure) {
      const { error, outcome } = failure as Failure;
      const revoked = outcome === "rejected" && hasReason(error, "unauthenticated");
      if (revoked && mayRepeat && this.discardLogin({ token })) return this.#askLevel(endpoint, false);
      throw failure;
    }
  }

  async #call<I extends DescMessage, O extends DescMessage>(
    endpoint: string,
    token: string | undefined,
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
  ): Promise<MessageShape<O>> {
    const body = toBinary(method.input, create(method.input, request));
    const send = (signal: Abort): Promise<Uint8Array> => this.http.unary({ endpoint, token, signal }, method, body);
    return fromBinary(method.output, await this.#within(setupTimeout, endpoint, send));
  }

  #probe(endpoint: string): Promise<string | undefined> {
    return this.#within(probeTimeout, endpoint, (signal) => this.http.clusterId({ endpoint, signal }));
  }

  async #within<T>(timeout: number, endpoint: string, send: (signal: Abort) => Promise<T>): Promise<T> {
    const abort = new Abort();
    const timer = startTimer(timeout, () => abort.abort(noResponse(endpoint))).unref();
    const removeListener = onAbort(this.#closed, () => abort.abort(this.#closed.reason));
    try {
      return await send(abort);
    } finally {
      stopTimer(timer);
      removeListener();
    }
  }
}

/** Waits for a request that precedes an attempt. Whatever its outcome is, the attempt has not been sent. */
function beforeSending(request: Promise<void>, signal: Abort): Promise<void> {
  return abortable(request, signal).catch((thrown) => {
    const failure = thrown instanceof Failure ? thrown : new Failure(thrown, "unknown");
    throw new Failure(failure.error, failure.outcome === "rejected" ? "rejected" : "not sent");
  });
}

export function noResponse(endpoint: string): AlmanacError {
  const remedy = "check the node with `almanac cluster status`, or raise the timeout";
  return new AlmanacError("unavailable", `${endpoint} did not respond in time`, { remedy });
}
