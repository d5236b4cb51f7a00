import { Abort, onAbort, sleep } from "../core/abort.js";
import { now } from "../core/clock.js";
import { type AlmanacError, cancelled, hasReason, TransportError } from "../core/errors.js";
import { type Duration, millis, type Optional } from "../core/values.js";
import type { Attempt } from "./http.js";
import { afterUnknownOutcome, backoff, Failure, isOutage, mayRetry, ruleFor } from "./retry.js";
import type { Rotation } from "./rotation.js";
import { noResponse, type Session } from "./session.js";
import { SilenceTimer } from "./silence.js";
import type { Window } from "./window.js";

export type CallOptions = Optional<{
  /** Aborts the call. If a write has already been sent, it fails with an UnknownOutcomeError. */
  signal: AbortSignal;
  /** The time limit of the call with all its retries. The default is the client's timeout. */
  timeout: Duration;
}>;

/** What the retry loop must know about a call. */
export interface Policy extends Pick<CallOptions, "timeout"> {
  readonly signal?: Abort | AbortSignal | undefined;
  /** A write is repeatable if it has a request ID, or if it is idempotent. A read always is. */
  readonly kind: "read" | "idempotent" | "write";
  /** The call waits for a rate limit, because giving up would lose earlier work. */
  readonly patient?: boolean;
  /** How long the node may wait on purpose before it responds, in milliseconds. */
  readonly wait?: number;
  /** Shortens an attempt's usual share. It grows with each retry, in case the cluster is slow. */
  readonly firstAttemptTimeout?: number;
  /** Prevents further attempts. Unlike `signal`, it lets the current one finish. */
  readonly stopping?: AbortSignal;
  /** Replaces the client's rotation. */
  readonly nodes?: Rotation;
  /** Aborting the response would lose jobs, so it may outlast the timeout while it is arriving. */
  readonly awaitsResponse?: boolean;
  /** After an outage, the call fails over and throws, because its caller will send another request. */
  readonly callerRetries?: boolean;
  /** The call must not wait in a window, because it acks a job or other calls wait for it. */
  readonly urgent?: boolean;
  /** Is set if the callers of a batch have their places already. It is the used part of `timeout`. */
  readonly waited?: number;
}

/** Takes only the options of a call, so that no other one is mistaken for a part of the policy. */
export function policyOf(kind: Policy["kind"], options: CallOptions | undefined): Policy {
  return { kind, signal: options?.signal, timeout: options?.timeout };
}

/**
 * A client that has never reached a node gives up early, because its endpoints are probably wrong.
 */
const firstContactTimeout = 5000;
/** The shortest time in which an attempt can be expected to finish. */
const minAttemptTimeout = 1000;

/** A repeatable call gives each attempt a third of its time, in case the node hangs. */
export function attemptShare(timeout: number): number {
  return Math.max(timeout / 3, minAttemptTimeout);
}

/** The state that the calls of a connection share. */
export interface ConnectionState {
  readonly session: Session;
  readonly timeout: number;
  readonly endpoints: readonly string[];
  readonly nodes: Rotation;
  readonly closed: AbortSignal;
}

/** The time limits and the retry state of one call. */
export class Call {
  /** Whether an attempt of this write may have taken effect. */
  uncertain = false;
  readonly #connection: ConnectionState;
  readonly #policy: Policy;
  readonly #nodes: Rotation;
  readonly #repeatable: boolean;
  readonly #window: Window | undefined;
  readonly #timeout: number;
  readonly #began = now();
  /** The endpoints whose TLS handshake has failed. */
  #untrusted: string[] = [];
  #deadline: number;
  #patient: boolean;
  #retries = 0;
  #loggedInAgain = false;
  #timer: SilenceTimer | undefined;
  #startTimer = (): void => {};
  #removeListeners: (() => void)[] = [];

  constructor(connection: ConnectionState, policy: Policy, repeatable: boolean, window?: Window) {
    this.#window = window;
    this.#connection = connection;
    this.#policy = policy;
    this.#nodes = policy.nodes ?? connection.nodes;
    this.#repeatable = repeatable;
    this.#patient = policy.patient ?? false;
    this.#timeout = millis(policy.timeout ?? connection.timeout);
    this.#deadline = this.#began + this.#timeout + (policy.wait ?? 0) - (policy.waited ?? 0);
  }

  get deadline(): number {
    return this.#deadline;
  }

  /** Starts an attempt. */
  begin(streaming: boolean): Attempt {
    const { closed } = this.#connection;
    const endpoint = this.#nodes.current;
    const { signal, stopping, wait = 0, firstAttemptTimeout = Number.POSITIVE_INFINITY } = this.#policy;
    const interruption = stopping?.aborted ? cancelled(stopping) : this.#interruption();
    if (interruption) throw this.#final(interruption);
    const usual = this.#repeatable ? attemptShare(this.#timeout) + wait : this.#timeout;
    const share = this.#afterStall(Math.min(usual, firstAttemptTimeout * (1 + this.#retries / 2)));
    const limit = (): number => Math.min(share, this.#deadline - now(), 3_600_000);
    const abort = new Abort();
    const interrupt = (): void => abort.abort(this.#interruption());
    this.#removeListeners = [onAbort(signal, interrupt), onAbort(closed, interrupt)];
    const timer = new SilenceTimer(() => abort.abort(noResponse(endpoint)));
    this.#timer = timer;
    this.#startTimer = () => timer.restart(this.#policy.awaitsResponse ? share : limit());
    this.#startTimer();
    // The node gives up slightly earlier, so that its more precise error arrives in time.
    const deadline = streaming ? undefined : now() + limit() - Math.min(limit() / 10, 500);
    return { endpoint, signal: abort, deadline, onBytes: this.#startTimer };
  }

  end(): void {
    this.pause();
    for (const remove of this.#removeListeners) remove();
  }

  /** Stops the attempt's timer, while the application processes a message of a stream. */
  pause(): void {
    this.#timer?.stop();
  }

  /** Restarts the time limit and the backoff, because a stream has made progress. */
  resume(endless: boolean): void {
    this.#deadline = endless ? Number.POSITIVE_INFINITY : now() + this.#timeout + (this.#policy.wait ?? 0);
    this.#retries = 0;
    this.#patient = true;
    this.#loggedInAgain = false;
    this.#startTimer();
  }

  /** Waits until the next attempt may begin, or throws the error of the call. */
  async retryAfter(attempt: Attempt, failure: unknown): Promise<void> {
    if (!(failure instanceof Failure)) throw failure;
    const { error, outcome } = failure;
    const { session } = this.#connection;
    this.uncertain ||= outcome === "unknown" && this.#policy.kind !== "read";
    if (this.#interruption()) return; // the next attempt reports it
    const endpointFailed = outcome === "not sent" || error instanceof TransportError || ruleFor(error).failOver;
    // A worker has no other calls that could reveal a node in a minority, and a node limits its polls.
    const workerMoves = this.#policy.nodes && hasReason(error, "deadline_exceeded", "busy");
    if (endpointFailed || workerMoves) this.#nodes.failOver(attempt.endpoint);
    if (this.#policy.callerRetries && session.established && isOutage(error)) throw error;

    const delay = backoff(this.#retries++) + (error.retryAfter ?? 0);
    const next = now() + delay;
    const unreachable = !session.established && outcome === "not sent" && next > this.#began + firstContactTimeout;
    const triedAll = this.#retries >= this.#connection.endpoints.length;
    // A retry at the last moment would only turn a definite failure into an unknown outcome.
    const tooLate = next > this.#deadline - Math.min(this.#timeout / 10, minAttemptTimeout);
    if (!this.#shouldRetry(attempt, failure) || tooLate || (unreachable && triedAll)) {
      throw this.#final(error);
    }
    await sleep(delay, this.#policy.signal, this.#policy.stopping, this.#connection.closed);
  }

  /** A node that hangs must not cost a call a whole attempt on top of its time in the window. */
  #afterStall(share: number): number {
    if (!this.#window || !this.#repeatable || this.#retries > 0) return share;
    return Math.max(share - this.#window.stalledFor, Math.min(share, minAttemptTimeout));
  }

  #shouldRetry(attempt: Attempt, failure: Failure): boolean {
    switch (failure.error.reason) {
      case "rate_limited":
        return this.#patient || this.uncertain;
      case "deadline_exceeded": // only the attempt's share of the time has passed
        return this.#repeatable && this.#deadline - now() > minAttemptTimeout;
      case "unauthenticated":
        if (failure.outcome === "not sent") {
          this.#untrusted.push(attempt.endpoint);
          return this.#connection.endpoints.some((endpoint) => !this.#untrusted.includes(endpoint));
        }
        if (this.#loggedInAgain) return false;
        this.#loggedInAgain = true;
        return this.#connection.session.discardLogin(attempt);
      default:
        return mayRetry(failure, this.#repeatable);
    }
  }

  #interruption(): AlmanacError | undefined {
    const { signal } = this.#policy;
    return signal?.aborted ? cancelled(signal) : this.#connection.closed.reason;
  }

  #final(error: AlmanacError): AlmanacError {
    return this.uncertain ? afterUnknownOutcome(error) : error;
  }
}
