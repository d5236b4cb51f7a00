import { now } from "../core/clock.js";
import type { JobRecord, JobStep } from "../gen/almanac/v1/records_pb.js";
import type { HeldJob } from "../steps/held-job.js";
import { decodeHistory, type Entry } from "./history.js";

/**
 * How long the last check for a cancel allows steps to start. It covers the way from one call to the
 * next, but not code that blocks in between.
 */
const maxCancelCheckAge = 10;

/**
 * How long a write may take if it is to replace that check. A slower response may have waited for
 * another range in its batch, and so predate a cancel.
 */
const maxCheckingWriteTime = 100;

/** The signals, the cancel and the cluster's time, as of an attempt's last read of its record. */
export class RecordView {
  readonly #job: HeldJob;
  #record: JobRecord;
  /** When the last read began and ended, on the monotonic clock. */
  #sentAt: number;
  #receivedAt = now();
  /** When a read or a write last confirmed `cancelling`. */
  #checkedAt = now();
  #signalCount = 0;
  /** The record's steps at the attempt's start. */
  readonly steps: readonly JobStep[];
  readonly history: readonly Entry[];

  static async load(job: HeldJob): Promise<RecordView> {
    const sentAt = now();
    return new RecordView(job, await job.load(), sentAt);
  }

  private constructor(job: HeldJob, record: JobRecord, sentAt: number) {
    this.#job = job;
    this.#record = record;
    this.#sentAt = sentAt;
    this.steps = record.steps;
    this.history = decodeHistory(record.steps);
  }

  /** The milliseconds since the last read. */
  get age(): number {
    return now() - this.#receivedAt;
  }

  /** The number of the workflow's restarts. */
  get run(): number {
    return this.history[0]?.restart?.run ?? 0;
  }

  /** The prefix of all idempotency keys. Each run has its own, because the names of steps repeat. */
  get key(): string {
    return this.run === 0 ? this.#record.key : `${this.#record.key}-${this.run}`;
  }

  get signals(): readonly JobStep[] {
    return this.#record.signals;
  }

  /** It can exceed the length of `signals` after `checkCancel`. */
  get signalCount(): number {
    return Math.max(this.#signalCount, this.signals.length);
  }

  get cancelling(): boolean {
    return this.#record.cancelling;
  }

  /** The cluster's time at the last read. The view has every signal that was sent before it. */
  get time(): number {
    return Number(this.#record.nowMs);
  }

  /** Estimates the cluster's current time. It errs on the late side, so that no sleep ends early. */
  now(): number {
    return this.time + Math.ceil(now() - this.#sentAt);
  }

  /** Notes that a write has found neither a cancel nor further signals. */
  confirm(sentAt: number): void {
    if (now() - sentAt < maxCheckingWriteTime) this.#checkedAt = now();
  }

  /** Makes the next `checkCancel` read, because a cancel may have arrived since the last one. */
  voidCancelCheck(): void {
    this.#checkedAt = -Infinity;
  }

  /**
   * Reads whether the job is cancelling, unless a response has only just shown that. Unlike `refresh`,
   * this leaves the signals and their time alone, and so needs only one request.
   */
  async checkCancel(): Promise<void> {
    if (this.cancelling || now() - this.#checkedAt < maxCancelCheckAge || this.#job.signal.aborted) return;
    try {
      const { cancelling, signalCount } = await this.#job.load({ summary: true });
      this.#record.cancelling = cancelling;
      this.#signalCount = signalCount;
      this.#checkedAt = now();
    } catch (error) {
      if (!this.#job.signal.aborted) throw error; // After the time limit, a step's outcome must still count.
    }
  }

  async refresh(): Promise<void> {
    const { signals } = this.#record;
    const sentAt = now();
    const summary = await this.#job.load({ summary: true });
    this.#record = summary.signalCount > signals.length ? await this.#job.load() : { ...summary, signals };
    this.#sentAt = sentAt;
    this.#receivedAt = now();
    this.#checkedAt = this.#receivedAt;
  }
}
