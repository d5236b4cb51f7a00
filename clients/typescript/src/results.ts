import { onAbort, sleep } from "./abort.js";
import { fitsBatch, splitRejected } from "./batch.js";
import type { CallOptions } from "./call.js";
import { nextTurn, startTimer, stopTimer } from "./clock.js";
import type { Connection } from "./connection.js";
import { AlmanacError, cancelled, hasReason } from "./errors.js";
import { type EventRef, encodeRef } from "./events.js";
import { type JobRecord, Records } from "./gen/almanac/v1/records_pb.js";
import { backoff, isOutage } from "./retry.js";
import { withTraceparent } from "./trace.js";
import { millis } from "./values.js";

/** A node that hangs is noticed after the wait and a third of the timeout. */
const pollWait = 5000;
const pollTimeout = 9000;
/** The number of open polls that have room for more jobs. Beyond it, they are merged. */
const maxPartialPolls = 8;

interface Waiter {
  readonly event: ReturnType<typeof encodeRef>;
  resolve(record: JobRecord): void;
  reject(error: unknown): void;
  poll?: Poll;
}

interface Poll {
  readonly waiters: Set<Waiter>;
  readonly abort: AbortController;
}

/** Waits for the ends of one group's jobs. All callers share a few long polls. */
export class ResultPoller {
  readonly #connection: Connection;
  readonly #topic: string;
  readonly #group: string;
  /** The waiters that are in no poll. The next turn of the event loop sends them. */
  readonly #queued = new Set<Waiter>();
  readonly #partialPolls = new Set<Poll>();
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
    let waiter!: Waiter;
    const ended = new Promise<JobRecord>((resolve, reject) => {
      waiter = { event, resolve, reject };
    });
    const timer = startTimer(ms, () => {
      waiter.reject(new AlmanacError("deadline_exceeded", "the job has not ended in time", { cause: this.#outage }));
    });
    const removeListener = onAbort(signal, () => waiter.reject(cancelled(signal)));
    this.#enqueue(waiter);
    try {
      return await ended;
    } finally {
      stopTimer(timer);
      removeListener();
      this.#remove(waiter);
    }
  }

  #enqueue(waiter: Waiter): void {
    // A poll for several callers belongs to the trace of none of them.
    if (this.#queued.size === 0) void nextTurn().then(() => withTraceparent(undefined, () => this.#flush()));
    this.#queued.add(waiter);
  }

  #remove(waiter: Waiter): void {
    this.#queued.delete(waiter);
    const { poll } = waiter;
    if (!poll?.waiters.has(waiter)) return;
    poll.waiters.delete(waiter);
    if (poll.waiters.size === 0) poll.abort.abort();
  }

  #flush(): void {
    if (this.#queued.size === 0) return;
    if (this.#partialPolls.size >= maxPartialPolls) {
      const smallest = [...this.#partialPolls].reduce((a, b) => (b.waiters.size < a.waiters.size ? b : a));
      this.#close(smallest);
      smallest.abort.abort();
    }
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
    this.#partialPolls.add(this.#open(batch));
  }

  #open(waiters: Waiter[]): Poll {
    const poll = { waiters: new Set(waiters), abort: new AbortController() };
    for (const waiter of waiters) waiter.poll = poll;
    void this.#run(poll, waiters);
    return poll;
  }

  /** Queues the poll's remaining waiters for another one. */
  #close(poll: Poll): void {
    this.#partialPolls.delete(poll);
    for (const waiter of poll.waiters) this.#enqueue(waiter);
    poll.waiters.clear();
  }

  async #run(poll: Poll, waiters: Waiter[]): Promise<void> {
    const events = waiters.map(({ event }) => event);
    const request = { topic: this.#topic, group: this.#group, events, waitMs: BigInt(pollWait) };
    const { signal } = poll.abort;
    const policy = { kind: "read", patient: true, timeout: pollTimeout, wait: pollWait, signal } as const;
    try {
      const { records } = await this.#connection.call(Records.method.await, request, policy);
      this.#failures = 0;
      this.#outage = undefined;
      for (const record of records) waiters[record.index]?.resolve(record);
    } catch (error) {
      if (!signal.aborted) await this.#handleFailure(poll, error);
    }
    this.#close(poll);
  }

  async #handleFailure(poll: Poll, error: unknown): Promise<void> {
    if (isOutage(error) && this.#connection.session.established) {
      this.#outage = error;
      return sleep(backoff(this.#failures++), poll.abort.signal, this.#connection.closed);
    }
    const waiters = [...poll.waiters];
    poll.waiters.clear();
    // A missing group concerns all waiters, and each half would wait for it again.
    const halves = hasReason(error, "not_found") ? undefined : splitRejected(waiters, error);
    if (halves) for (const half of halves) this.#open(half);
    else for (const waiter of waiters) waiter.reject(error);
  }
}
