import { AsyncLocalStorage } from "node:async_hooks";
import { hostname } from "node:os";
import { sleep } from "./abort.js";
import { nextTurn, now, settlesWithin, startTimer, stopTimer } from "./clock.js";
import { AlmanacError, hasReason, invalid, TransportError } from "./errors.js";
import { describeFailure, logError } from "./failures.js";
import { type Delivery, DeliveryAction, Events } from "./gen/almanac/v1/events_pb.js";
import { GiveUp, Job, Snooze } from "./job.js";
import { Lease } from "./lease.js";
import { requireRecords } from "./level.js";
import { checkOptions } from "./options.js";
import { Pool } from "./pool.js";
import { backoff, isOutage, isTransient } from "./retry.js";
import type { Run, Runner } from "./runners.js";
import { admit, expectsSuspects, pollPause } from "./suspects.js";
import { withTraceparent } from "./trace.js";
import type { Answer, Update, Updater } from "./updater.js";
import { type Duration, millis, type Optional } from "./values.js";

export type WorkerOptions<T = unknown> = Optional<{
  /** How many handlers run at once. The default is 1. */
  concurrency: number;
  /**
   * The time limit of each job, up to 24 days. By default, there is none. At the limit, the job's
   * signal aborts, and the job fails whatever its handler does. A handler that is still running 5 s
   * later is abandoned, but counts against `concurrency` until it ends.
   */
  timeout: Duration;
  /**
   * The worker's name in lists of running jobs. The default is the host name and the process ID.
   */
  name: string;
  /** Stores the value that the handler returns, for `result`. Only `work` supports this. */
  results: boolean;
  /** Receives the errors of handlers, and those that the worker survives. The default logs them. */
  onError: (error: unknown, job?: Job<T>) => unknown;
}>;

/** Runs the jobs of a consumer group, or of several queues. */
export interface Worker extends AsyncDisposable {
  /**
   * Resolves when the worker has stopped. It rejects if the worker cannot continue, for example
   * without a permission, or with "worker_stuck" if abandoned handlers use up its concurrency. If
   * nothing handles that rejection, Node ends the process.
   */
  readonly done: Promise<void>;
  /**
   * Takes no further jobs, and waits for the running handlers and their acks. After the timeout, it
   * aborts their signals. A job whose handler then throws is released without counting a failure.
   * It does not wait for abandoned handlers. In a handler, the call only requests the stop.
   */
  stop(options?: Optional<{ timeout: Duration }>): Promise<void>;
}

/** A group whose jobs a worker runs. */
export interface Source<T> {
  readonly updater: Updater;
  readonly runner: Runner<T>;
  /** Whether the runner stores results. */
  readonly results: boolean;
  /** Creates the group. Without it, the first poll does so. */
  prepare?(stopping: AbortSignal): Promise<void>;
  /** Follows `prepare`. It needs all ranges, so the polls wait only briefly for it. */
  applyRules?(stopping: AbortSignal): Promise<void>;
  /** Overrides the worker's time limit. */
  timeout?(job: Job<T>): number | undefined;
  /** Overrides the group's retry policy. `failures` includes the current one. */
  retry?(job: Job<T>, failures: number): Update;
}

interface ActiveSource<T> extends Source<T> {
  readonly rank: number;
  /** The number of jobs that are waiting or running, or whose results are being reported. */
  held: number;
  /** When each of those reports began, oldest first. */
  readonly reporting: Map<Lease, number>;
}

const release: Update = { action: DeliveryAction.RELEASE };

// Aborting a poll would strand the events of a response that is in transit, until their deadline.
// Polls are therefore short enough for a stop to wait for them.
const pollWait = 1000;
/** How long a call that may need an unavailable range holds up the jobs of the others. */
const rangePatience = 5000;
const pollTimeout = 15_000; // in addition to the wait; each attempt gets a third
const maxPollEvents = 1000;

const maxJobTimeout = millis("24d"); // Node's timers cannot wait longer.
/** How long a handler may take to end after its time limit. */
const abandonDelay = 5000;

const currentHandler = new AsyncLocalStorage<Run>();

/** Reports whether a running handler, of any worker, has made the current call. */
export function inHandler(): boolean {
  return currentHandler.getStore()?.running ?? false;
}

export class PollingWorker<T> implements Worker {
  readonly done: Promise<void>;
  readonly #sources: ActiveSource<T>[];
  readonly #pool: Pool;
  readonly #concurrency: number;
  readonly #timeout: number | undefined;
  readonly #member: string;
  readonly #onError: (error: unknown, job?: Job<T>) => unknown;
  readonly #stopping = new AbortController();
  /** The jobs whose handlers are running. */
  readonly #running = new Set<Lease>();
  /** The number of abandoned handlers that are still running. */
  #abandoned = 0;
  readonly #sleepers: (() => void)[] = [];

  /** An earlier source has priority over the later ones. */
  constructor(sources: Source<T>[], options: WorkerOptions<T>, onEnd: () => void) {
    const groups = sources.map(({ updater }) => `${updater.topic}/${updater.group}`).join(", ");
    const { concurrency = 1, name = `${hostname().slice(0, 100)}:${process.pid}`, onError } = options;
    if (!Number.isInteger(concurrency) || concurrency < 1) throw invalid("concurrency must be a positive integer");
    this.#sources = sources.map((source, rank) => ({ ...source, rank, held: 0, reporting: new Map() }));
    this.#pool = new Pool(concurrency, sources.length, () => this.#wake());
    this.#concurrency = concurrency;
    this.#timeout = jobTimeout(options.timeout);
    this.#member = name;
    this.#onError = onError ?? ((error, job) => logError(groups, error, job));
    // The worker outlives the span that starts it.
    this.done = withTraceparent(undefined, () => this.#run()).finally(onEnd);
  }

  async stop(options: Optional<{ timeout: Duration }> = {}): Promise<void> {
    // `stop` is often the listener of a signal, whose name it then receives.
    if (typeof options !== "string") checkOptions("stop", options);
    const { timeout } = options;
    if (timeout !== undefined) {
      const timer = startTimer(millis(timeout), () => this.#interrupt());
      const clearTimer = (): void => stopTimer(timer);
      this.done.then(clearTimer, clearTimer);
    }
    this.#stopping.abort();
    this.#wake();
    if (!inHandler()) await this.done;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  async #run(): Promise<void> {
    const loops = this.#sources.map((source) => this.#poll(source));
    try {
      await Promise.all(loops);
    } finally {
      this.#stopping.abort(); // One source's error ends the others.
      this.#wake();
      await Promise.allSettled(loops);
      while (this.#sources.some(({ held }) => held > 0)) await this.#change();
    }
  }

  async #poll(source: ActiveSource<T>): Promise<void> {
    const stopping = this.#stopping.signal;
    let groupExists = false;
    let failures = 0;
    while (!stopping.aborted) {
      if (pollPause()) {
        await Promise.race([pollPause(), this.#change()]);
        continue;
      }
      if (this.#abandoned === this.#concurrency) {
        const remedy = "restart the process, and make the handler end when job.signal aborts";
        throw new AlmanacError("worker_stuck", "all handlers of the worker have ignored their time limit", { remedy });
      }
      const max = Math.min(this.#pool.available(source.rank), this.#room(source), maxPollEvents);
      try {
        if (!groupExists && source.results) await requireRecords(source.updater.connection, stopping);
        if (!groupExists && source.prepare) await this.#prepare(source);
        else if (max <= 0) await this.#awaitRoom();
        else await this.#receive(source, max, groupExists);
        groupExists = true;
        failures = 0;
      } catch (error) {
        if (stopping.aborted) return;
        // Until a call has succeeded, an error of TLS or of a proxy suggests a wrong configuration.
        if (groupExists ? isFatal(error) : !isTransient(error)) throw error;
        this.#reportError(error);
        this.#pool.passOver(source.rank);
        await sleep(backoff(failures++), stopping);
      }
      await nextTurn(); // lets more handlers finish, so that the next poll is larger
    }
  }

  /**
   * A handler's slot is free while its ack is in flight, but the number of such acks is bounded. Late
   * ones have a bound of their own, because they would pile up on a slow link.
   */
  #room({ held, reporting }: ActiveSource<T>): number {
    let late = 0;
    for (const since of reporting.values()) {
      if (now() - since < rangePatience) break;
      late++;
    }
    return 3 * this.#concurrency - held + Math.min(late, 6 * this.#concurrency);
  }

  /** Waits for a change, or until a report may have become late. */
  async #awaitRoom(): Promise<void> {
    const timer = startTimer(pollWait, () => this.#wake());
    await this.#change();
    stopTimer(timer);
  }

  async #prepare(source: ActiveSource<T>): Promise<void> {
    const timer = startTimer(rangePatience, () => this.#pool.passOver(source.rank));
    try {
      await source.prepare?.(this.#stopping.signal);
      const applied = this.#applyRules(source);
      if (await settlesWithin(applied, rangePatience)) await applied;
      else applied.catch((error) => this.#reportError(error));
    } finally {
      stopTimer(timer);
    }
  }

  async #applyRules(source: ActiveSource<T>): Promise<void> {
    const stopping = this.#stopping.signal;
    for (let failures = 0; !stopping.aborted; failures++) {
      try {
        return await source.applyRules?.(stopping);
      } catch (error) {
        if (stopping.aborted) return;
        if (!isTransient(error)) throw error;
        this.#reportError(error);
        await sleep(backoff(failures), stopping);
      }
    }
  }

  /** Polls once, and starts the jobs. Only the first poll may create the group. */
  async #receive(source: ActiveSource<T>, max: number, mustExist: boolean): Promise<void> {
    const { connection, topic, group, nodes } = source.updater;
    const wait = expectsSuspects() || this.#pool.mustProbe(source.rank) ? 0 : pollWait;
    const request = { topic, group, max, waitMs: BigInt(wait), member: this.#member, mustExist };
    const stopping = this.#stopping.signal;
    const policy = {
      kind: "read",
      patient: true,
      timeout: pollTimeout,
      wait,
      stopping,
      nodes,
      awaitsResponse: true,
    } as const;
    // The deadlines may begin at once, and run while a slow link or a busy event loop delays the response.
    const deliveredAt = now();
    const poll = connection.call(Events.method.receive, request, policy).then(({ events }) => events);
    const received = admit(poll, {
      run: (delivery, mayStart) =>
        this.#process(source, delivery, deliveredAt, (job, lease) => this.#handle(source, job, lease, mayStart)),
      skip: (delivery, update) => this.#process(source, delivery, deliveredAt, async () => update),
    });
    await this.#pool.observe(source.rank, max, received);
  }

  /** Holds a job until it has reported the result of `decide`. */
  async #process(
    source: ActiveSource<T>,
    delivery: Delivery,
    deliveredAt: number,
    decide: (job: Job<T>, lease: Lease) => Promise<Answer | undefined>,
  ): Promise<void> {
    const lease = new Lease(source.updater, delivery, deliveredAt);
    const job = new Job<T>(delivery, lease);
    source.held++;
    const stopping = this.#stopping.signal;
    const answer = stopping.aborted ? release : await decide(job, lease);
    if (answer) await this.#report(source, job, lease, answer);
    else lease.end();
    source.held--;
    this.#wake();
  }

  async #report(source: ActiveSource<T>, job: Job<T>, lease: Lease, answer: Answer): Promise<void> {
    const stopping = this.#stopping.signal;
    source.reporting.set(lease, now());
    try {
      await lease.report(answer, stopping);
      lease.end();
    } catch (error) {
      this.#reportError(error, job);
      if (isOutage(error)) void lease.reportOverdue(answer, stopping).then(() => lease.end());
      else lease.end();
    }
    source.reporting.delete(lease);
  }

  async #handle(
    source: ActiveSource<T>,
    job: Job<T>,
    lease: Lease,
    mayStart?: Promise<unknown>,
  ): Promise<Answer | undefined> {
    const run: Run = { lease, onError: (error) => this.#reportError(error, job), running: true };
    const fail = (error: string): Update => ({
      action: DeliveryAction.NACK,
      ...source.retry?.(job, lease.failures + 1),
      error,
    });
    const hasSlot = this.#pool.acquire(source.rank);
    let abandoned: Promise<unknown> | undefined;
    this.#running.add(lease);
    try {
      if (lease.stale && !(await lease.confirm())) return this.#releaseLost(job);
      lease.start();
      // Most jobs skip this block, and so never pay for the creation of their signal.
      if (mayStart || hasSlot !== true) {
        if (!(await hasSlot)) return release;
        await mayStart;
        if (job.signal.aborted) return release;
      }
      if (lease.stale && !(await lease.awaitTurn())) return this.#releaseLost(job);
      if (this.#stopping.signal.aborted) return release;
      const timeout = source.timeout?.(job) ?? this.#timeout;
      const started = now();
      const result = currentHandler.run(run, source.runner, job, run);
      if (timeout === undefined || (await settlesWithin(result, started + timeout - now()))) return await result;
      run.timeoutError = new AlmanacError("job_timeout", `the job exceeded its time limit of ${timeout} ms`);
      const text = describeFailure(run.timeoutError.message, job.steps?.originOf(run.timeoutError));
      lease.abort.abort(run.timeoutError);
      this.#reportError(run.timeoutError, job);
      // The handler gets time to end, so that the job's retry does not overlap with its cleanup.
      if (!(await settlesWithin(result, abandonDelay))) abandoned = result;
      return fail(text);
    } catch (error) {
      if (error instanceof Snooze) {
        if (error.cause) this.#reportError(error.cause, job);
        return { action: DeliveryAction.SNOOZE, durationMs: BigInt(error.delay) };
      }
      const interrupted = job.signal.aborted && !lease.blocked;
      const permanent = error instanceof GiveUp || job.steps?.exceedsLimit(error);
      if (interrupted && !permanent) return release; // The job itself has not failed.
      this.#reportError(error, job);
      const text = describeFailure(error, job.steps?.originOf(error));
      return permanent ? { action: DeliveryAction.GIVE_UP, error: text } : fail(text);
    } finally {
      run.running = false;
      this.#running.delete(lease);
      if (abandoned) void this.#abandon(abandoned);
      else if (await hasSlot) this.#pool.release();
    }
  }

  #releaseLost(job: Job<T>): Update {
    const remedy = "raise the group's ack deadline if the link is slow, or if handlers block the event loop";
    this.#reportError(new AlmanacError("job_lost", "the job was lost before it could start", { remedy }), job);
    return release;
  }

  /** Keeps a handler's slot until it ends, but lets the worker stop without it. */
  async #abandon(handler: Promise<unknown>): Promise<void> {
    this.#abandoned++;
    this.#wake();
    await Promise.allSettled([handler]);
    this.#abandoned--;
    this.#pool.release();
  }

  /** Waits until a job or a poll has made progress, or `stop` has been called. */
  #change(): Promise<void> {
    return new Promise((resolve) => this.#sleepers.push(resolve));
  }

  #wake(): void {
    for (const resolve of this.#sleepers.splice(0)) resolve();
  }

  #interrupt(): void {
    for (const { abort } of this.#running) abort.abort(new AlmanacError("cancelled", "the worker is stopping"));
  }

  #reportError(error: unknown, job?: Job<T>): void {
    const report = async (): Promise<unknown> => this.#onError(error, job);
    report().catch((thrown) => console.error("almanac: onError has thrown:", thrown));
  }
}

export function jobTimeout(timeout: Duration | undefined): number | undefined {
  if (timeout === undefined) return undefined;
  const ms = millis(timeout);
  if (ms > 0 && ms <= maxJobTimeout) return ms;
  throw invalid("the timeout of jobs must be positive, and at most 24 days", "omit it to run jobs without a limit");
}

/** Reports whether the application or an operator must act before a poll can succeed. */
function isFatal(error: unknown): boolean {
  if (error instanceof TransportError) return false;
  return hasReason(error, "invalid_argument", "not_found", "unauthenticated", "permission_denied", "closed");
}
