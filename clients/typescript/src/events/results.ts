import { create } from "@bufbuild/protobuf";
import { Abort, onAbort, sleep } from "../core/abort.js";
import { nextTurn, startTimer, stopTimer } from "../core/clock.js";
import { AlmanacError, cancelled, hasReason } from "../core/errors.js";
import { withTraceparent } from "../core/tracing.js";
import { millis } from "../core/values.js";
import { type JobRecord, Records, RecordsAwaitRequestSchema } from "../gen/almanac/v1/records_pb.js";
import { fitsBatch, splitRejected } from "../transport/batch.js";
import type { CallOptions, Policy } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";
import { backoff, isOutage } from "../transport/retry.js";
import { type EventRef, encodeRef } from "./events.js";

/** A node that hangs is noticed after a silence of the wait and a third of the timeout. */
const pollWait = 5000;
const pollTimeout = 9000;
/** A stream can wait longer, because the node sends empty messages meanwhile. */
const streamWait = 20_000;
/** A poll with fewer waiters is small, and may be merged. */
const smallPollSize = 500;
/** With this many small polls open, new waiters are delayed until one ends, or until a merge. */
const maxSmallPolls = 8;
const mergeDelay = 20;

interface Waiter {
  readonly event: ReturnType<typeof encodeRef>;
  resolve(record: JobRecord): void;
  reject(error: unknown): void;
  poll?: Poll;
}

interface Poll {
  /** The waiters that have no answer yet. */
  readonly waiters: Set<Waiter>;
  readonly abort: Abort;
}

/** Waits for the ends of one group's jobs. All callers share a few long polls. */
export class ResultPoller {
  readonly #connection: Connection;
  readonly #topic: string;
  readonly #group: string;
  /** The waiters that are in no poll. */
  readonly #queued = new Set<Waiter>();
  readonly #polls = new Set<Poll>();
  #flushScheduled = false;
  #mergeTimer: NodeJS.Timeout | undefined;
  #failures = 0;
  #outage: unknown;

  constructor(connection: Connection, topic: string, group: string) {
    this.#connection = connection;
    this.#topic = topic;
    this.#group = group;
  }

  async wait(ref: EventRef, { signal, timeout = this.#connection.timeout }: CallOptions): Promise<JobRecord> {
    const event = encodeRef(ref);
    const ms = millis(timeout);
    const { promise: ended, resolve, reject } = Promise.withResolvers<JobRecord>();
    const waiter: Waiter = { event, resolve, reject };
    const timer = startTimer(ms, () => {
      waiter.reject(new AlmanacError("deadline_exceeded", "the job has not ended in time", { cause: this.#outage }));
    });
    const removeListener = onAbort(signal, () => waiter.reject(cancelled(signal)));
    this.#queued.add(waiter);
    this.#scheduleFlush();
    try {
      return await ended;
    } finally {
      stopTimer(timer);
      removeListener();
      this.#remove(waiter);
    }
  }

  #remove(waiter: Waiter): void {
    this.#queued.delete(waiter);
    const { poll } = waiter;
    if (!poll?.waiters.has(waiter)) return;
    poll.waiters.delete(waiter);
    if (poll.waiters.size === 0) poll.abort.abort(cancelled());
  }

  #scheduleFlush(): void {
    if (this.#flushScheduled || this.#queued.size === 0) return;
    this.#flushScheduled = true;
    void nextTurn().then(() => {
      this.#flushScheduled = false;
      if (this.#smallPolls().length < maxSmallPolls) this.#flush();
      else this.#mergeTimer ??= startTimer(mergeDelay, () => this.#merge());
    });
  }

  #smallPolls(): Poll[] {
    return [...this.#polls].filter(({ waiters }) => waiters.size < smallPollSize);
  }

  /** Size-tiered merging: a waiter only moves to a much larger poll, so it is resent O(log n) times. */
  #merge(): void {
    for (const poll of this.#smallPolls().sort((a, b) => a.waiters.size - b.waiters.size)) {
      if (poll.waiters.size > 2 * this.#queued.size) break;
      this.#close(poll);
      poll.abort.abort(cancelled());
    }
    this.#flush();
  }

  #flush(): void {
    stopTimer(this.#mergeTimer);
    this.#mergeTimer = undefined;
    let batch: Waiter[] = [];
    let bytes = 0;
    for (const waiter of this.#queued) {
      const { messageId = "", orderingKey = [] } = waiter.event;
      const size = Buffer.byteLength(messageId) + orderingKey.length + 32; // includes tags and numbers
      if (!fitsBatch(batch.length + 1, bytes + size)) {
        this.#open(batch);
        batch = [];
        bytes = 0;
      }
      batch.push(waiter);
      bytes += size;
    }
    this.#queued.clear();
    if (batch.length > 0) this.#open(batch);
  }

  #open(waiters: Waiter[]): void {
    const poll = { waiters: new Set(waiters), abort: new Abort() };
    for (const waiter of waiters) waiter.poll = poll;
    this.#polls.add(poll);
    // A poll for several callers belongs to the trace of none of them.
    void withTraceparent(undefined, () => this.#run(poll, waiters));
  }

  /** Queues the poll's remaining waiters for another one. */
  #close(poll: Poll): void {
    this.#polls.delete(poll);
    for (const waiter of poll.waiters) this.#queued.add(waiter);
    poll.waiters.clear();
  }

  async #run(poll: Poll, waiters: Waiter[]): Promise<void> {
    const answer = (records: JobRecord[]): void => {
      this.#failures = 0;
      this.#outage = undefined;
      for (const record of records) {
        const waiter = waiters[record.index] as Waiter;
        poll.waiters.delete(waiter); // `#remove` would abort the stream, and so close its connection.
        waiter.resolve(record);
      }
    };
    try {
      await this.#await(poll, waiters, answer);
    } catch (error) {
      if (poll.waiters.size > 0) await this.#handleFailure(poll, error);
    }
    const unanswered = poll.waiters.size > 0;
    this.#close(poll);
    // Slow jobs must not keep a poll each, because a node admits only a limited number.
    if (unanswered) this.#merge();
    else this.#scheduleFlush();
  }

  /**
   * The unary call ends at the first result. It serves a lone caller, and replaces a stream that has
   * failed, as it does behind a proxy that buffers responses.
   */
  async #await(poll: Poll, waiters: Waiter[], answer: (records: JobRecord[]) => void): Promise<void> {
    const events = waiters.map(({ event }) => event);
    const request = create(RecordsAwaitRequestSchema, { topic: this.#topic, group: this.#group, events });
    const policy: Policy = {
      kind: "read",
      patient: true,
      timeout: pollTimeout,
      wait: pollWait,
      signal: poll.abort,
      callerRetries: true,
    };
    if (waiters.length > 1) {
      try {
        request.waitMs = BigInt(streamWait);
        for await (const { records } of this.#connection.stream(Records.method.awaitAll, request, policy)) {
          answer(records);
        }
        return;
      } catch {
        if (poll.waiters.size < waiters.length) return; // The next poll asks only for the rest.
      }
    }
    request.waitMs = BigInt(pollWait);
    answer((await this.#connection.call(Records.method.await, request, policy)).records);
  }

  async #handleFailure(poll: Poll, error: unknown): Promise<void> {
    if (isOutage(error) && this.#connection.session.established) {
      this.#outage = error;
      return sleep(backoff(this.#failures++), poll.abort, this.#connection.closed);
    }
    const waiters = [...poll.waiters];
    poll.waiters.clear();
    // A missing group concerns all waiters, and each half would wait for it again.
    const halves = hasReason(error, "not_found") ? undefined : splitRejected(waiters, error);
    if (halves) for (const half of halves) this.#open(half);
    else for (const waiter of waiters) waiter.reject(error);
  }
}
