import { constants, hostname } from "node:os";
import { nextTurn, now, settlesWithin, startTimer, stopTimer } from "../core/clock.js";
import { AlmanacError, hasReason, invalid } from "../core/errors.js";
import { checkOptions } from "../core/options.js";
import { withTraceparent } from "../core/tracing.js";
import { type Duration, millis, type Optional } from "../core/values.js";
import type { Delivery } from "../gen/almanac/v1/events_pb.js";
import type { Connection } from "../transport/connection.js";
import { isOutage } from "../transport/retry.js";
import type { Rotation } from "../transport/rotation.js";
import { inHandler, JobAttempt, jobTimeout, release } from "./attempt.js";
import { logError } from "./failures.js";
import { Feed } from "./feed.js";
import { Job } from "./job.js";
import { Lease, resultBytes } from "./lease.js";
import { maxPollEvents, maxSources, Poller, pollWait } from "./poller.js";
import { Slots } from "./slots.js";
import { isRefusal, rangePatience, type Source, setUp } from "./source.js";
import { stagger } from "./stagger.js";
import { type Arrival, admit, expectsSuspects, pollPause } from "./suspects.js";
import { type Answer, Updater } from "./updater.js";
import { FairOrder } from "./weights.js";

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
   * The worker's name in a job's attempts. The default is the host name and the process ID.
   */
  name: string;
  /** Stores the value that the handler returns, for `result`. Only `work` supports this. */
  results: boolean;
  /**
   * Receives the errors of handlers, and those that the worker survives. The default logs them.
   * `job.lastAttempt` tells whether the error has made its job dead.
   */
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
   * An idle worker needs up to a second, because it waits for its last poll.
   */
  stop(options?: Optional<{ timeout: Duration }>): Promise<void>;
}

// A handler's slot is free while its ack is in flight, but the number of such acks is bounded. Late
// ones have a bound for each source, so that they neither pile up nor stop the other sources.
const maxHeldPerSlot = 3;
const maxLatePerSlot = 6;
/** Results in flight occupy the node's memory, so a source that has this much of them gets no polls. */
const maxUnstoredBytes = 4 * 1024 * 1024;

/** Keeps one poll open for its free slots, so every job that arrives has a slot. */
export class PollingWorker<T> implements Worker {
  readonly done: Promise<void>;
  readonly #connection: Connection;
  /** A worker fails over on its own, because a node may have lost only its topics' leaders. */
  readonly #nodes: Rotation;
  readonly #feeds: Feed<T>[];
  /** The feeds for whose queues the cluster has no room. */
  readonly #refused = new Set<Feed<T>>();
  /** Without weights, the polls keep the order of `#feeds`. */
  readonly #fairOrder: FairOrder<T> | undefined;
  readonly #poller: Poller<T>;
  readonly #slots: Slots;
  readonly #timeout: number | undefined;
  readonly #onError: WorkerOptions<T>["onError"];
  readonly #stopping = new AbortController();
  /** The jobs whose handlers are running. */
  readonly #running = new Set<Lease>();
  /** The number of jobs that are running, or whose results are being reported. */
  #held = 0;
  #wake = (): void => {};

  /** Unless the sources have weights, an earlier one has priority over the later ones. */
  constructor(connection: Connection, sources: Source<T>[], options: WorkerOptions<T>, onEnd: () => void) {
    const { concurrency = 1, name = `${hostname().slice(0, 100)}:${process.pid}` } = options;
    if (!Number.isInteger(concurrency) || concurrency < 1) throw invalid("concurrency must be a positive integer");
    if (sources.length > maxSources) {
      const remedy = "divide the queues among several workers";
      throw invalid(`a worker can serve ${maxSources} queues, but has ${sources.length}`, remedy);
    }
    const nodes = connection.nodes.fork();
    this.#connection = connection;
    this.#nodes = nodes;
    this.#feeds = sources.map((source) => new Feed(source, new Updater(connection, source.topic, source.group, nodes)));
    this.#fairOrder = sources[0]?.weight === undefined ? undefined : new FairOrder(this.#feeds);
    this.#poller = new Poller(connection, nodes, name, this.#stopping.signal);
    this.#slots = new Slots(concurrency, () => this.#wake());
    this.#timeout = jobTimeout(options.timeout);
    this.#onError = options.onError;
    // The worker outlives the span that starts it.
    this.done = withTraceparent(undefined, () => this.#run()).finally(onEnd);
  }

  async stop(options: Optional<{ timeout: Duration }> = {}): Promise<void> {
    // `stop` is often the listener of a signal, whose name it then receives.
    const isSignalName = typeof options === "string" && Object.hasOwn(constants.signals, options);
    if (!isSignalName) checkOptions("stop", options);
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
    const setups = stagger(this.#feeds.map((feed) => (makeWay) => this.#setUp(feed, makeWay)));
    const tasks = [...setups, this.#pollAfter(setups)];
    try {
      await Promise.all(tasks);
    } finally {
      this.#stopping.abort();
      this.#wake();
      await Promise.allSettled(tasks);
      while (this.#held > 0) await this.#change();
    }
  }

  async #setUp(feed: Feed<T>, makeWay: () => void): Promise<void> {
    await setUp(feed.source, this.#stopping.signal, (error) => {
      if (isRefusal(error)) {
        this.#refused.add(feed);
        makeWay();
      }
      if (this.#refused.size === this.#feeds.length) throw error;
      this.#reportError(feed, error);
    });
    this.#refused.delete(feed);
    feed.noteSetUp();
    this.#wake();
  }

  async #pollAfter(setups: Promise<void>[]): Promise<void> {
    // Without this wait, the source with the fastest setup would overtake the earlier ones.
    await Promise.race(setups);
    await settlesWithin(Promise.allSettled(setups), rangePatience);
    this.#nodes.follow(this.#connection.nodes); // The setup has found a node that works.
    while (!this.#stopping.signal.aborted) {
      if (pollPause()) {
        await Promise.race([pollPause(), this.#change()]);
        continue;
      }
      if (this.#slots.allStuck) {
        const remedy =
          "restart the process, and make the handler end when job.signal aborts (in a step, `const { signal } = flow`)";
        throw new AlmanacError("worker_stuck", "all handlers of the worker have ignored their time limit", { remedy });
      }
      const time = now();
      const order = this.#fairOrder?.feeds ?? this.#feeds;
      const feeds = order.filter((feed) => this.#mayPoll(feed, time));
      const max = this.#room();
      if (max > 0 && feeds.length > 0) await this.#fill(feeds, max);
      else await this.#awaitRoom(time);
      await nextTurn(); // lets more handlers finish, so that the next poll is larger
    }
  }

  /** Reserves the slots for which it polls, so that no returning job takes them meanwhile. */
  async #fill(feeds: Feed<T>[], max: number): Promise<void> {
    this.#slots.take(max);
    try {
      await admit(this.#poll(feeds, max));
    } finally {
      this.#slots.release(max);
    }
  }

  #mayPoll(feed: Feed<T>, time: number): boolean {
    const backlogged = feed.lateReports >= maxLatePerSlot * this.#slots.size || feed.unstoredBytes >= maxUnstoredBytes;
    return feed.pausedUntil <= time && !backlogged;
  }

  /** Returns the number of jobs for which a poll may ask. */
  #room(): number {
    const { free, size, lent } = this.#slots;
    const late = this.#feeds.reduce((sum, feed) => sum + feed.lateReports, 0);
    return Math.min(free, maxHeldPerSlot * size - this.#held + late + lent, maxPollEvents);
  }

  /** Waits for a change, for the end of a source's pause, or until a report may have become late. */
  async #awaitRoom(time: number): Promise<void> {
    const pauses = this.#feeds.map((feed) => feed.pausedUntil - time).filter((ms) => ms > 0);
    await settlesWithin(this.#change(), Math.min(pollWait, ...pauses));
  }

  async #poll(feeds: Feed<T>[], max: number): Promise<Arrival[]> {
    // The deadlines may begin at once, and run while a slow link or a busy event loop delays the response.
    const deliveredAt = now();
    const polled = await this.#poller.poll(feeds, max, expectsSuspects() ? 0 : pollWait);
    this.#fairOrder?.notePoll(polled);
    // The sources of a failed request share one error, and an outage can give each of thousands its own.
    const errors = new Map<unknown, { feed: Feed<T>; error: unknown }>();
    for (const { feed, error } of polled) {
      if (!error) {
        feed.noteSuccess();
      } else if (!this.#stopping.signal.aborted) {
        feed.noteFailure(error);
        errors.set(hasReason(error, "unavailable") ? error.reason : error, { feed, error });
      }
    }
    for (const { feed, error } of errors.values()) {
      if (this.#feeds.every(({ broken }) => broken)) throw error;
      this.#reportError(feed, error);
    }
    return polled.flatMap(({ feed, events }) => events.map((delivery) => this.#arrival(feed, delivery, deliveredAt)));
  }

  #arrival(feed: Feed<T>, delivery: Delivery, deliveredAt: number): Arrival {
    const lease = new Lease(feed.updater, delivery, deliveredAt);
    const job = new Job<T>(delivery, lease, feed.source.attempts);
    const onError = (error: unknown): void => this.#reportError(feed, error, job);
    const attempt = new JobAttempt(feed.source, job, lease, this.#slots, this.#stopping.signal, onError);
    return {
      delivery,
      run: (mayStart) => this.#hold(feed, attempt, () => this.#runInSlot(attempt, mayStart)),
      skip: (update) => this.#hold(feed, attempt, async () => update),
    };
  }

  /** Holds a job until it has reported the result of `decide`. */
  async #hold(feed: Feed<T>, attempt: JobAttempt<T>, decide: () => Promise<Answer | undefined>): Promise<void> {
    this.#held++;
    const answer = this.#stopping.signal.aborted ? release : await decide();
    if (answer) await this.#report(feed, attempt, answer);
    else attempt.lease.end();
    this.#held--;
    this.#wake();
  }

  async #runInSlot(attempt: JobAttempt<T>, mayStart?: Promise<unknown>): Promise<Answer | undefined> {
    this.#running.add(attempt.lease);
    const answer = await attempt.run(this.#timeout, mayStart);
    this.#running.delete(attempt.lease);
    return answer;
  }

  async #report(feed: Feed<T>, { lease, onError }: JobAttempt<T>, answer: Answer): Promise<void> {
    const stopping = this.#stopping.signal;
    feed.reporting.set(lease, now());
    feed.unstoredBytes += resultBytes(answer);
    try {
      const warning = await lease.report(answer, stopping);
      lease.end();
      if (warning) onError(warning);
    } catch (error) {
      onError(error);
      if (isOutage(error)) void lease.reportOverdue(answer, stopping).then(() => lease.end());
      else lease.end();
    }
    feed.reporting.delete(lease);
    feed.unstoredBytes -= resultBytes(answer);
  }

  /** Waits until a job or a setup has made progress, or `stop` has been called. It has one caller at a time. */
  #change(): Promise<void> {
    return new Promise((resolve) => {
      this.#wake = resolve;
    });
  }

  #interrupt(): void {
    for (const { abort } of this.#running) abort.abort(new AlmanacError("cancelled", "the worker is stopping"));
  }

  #reportError({ source }: Feed<T>, error: unknown, job?: Job<T>): void {
    const report = async (): Promise<unknown> =>
      this.#onError ? this.#onError(error, job) : logError(`${source.topic}/${source.group}`, error, job);
    report().catch((thrown) => console.error("almanac: onError has thrown:", thrown));
  }
}
