import { now } from "../core/clock.js";
import type { JobRecord, JobStep } from "../gen/almanac/v1/records_pb.js";
import type { HeldJob } from "../steps/held-job.js";

/** The signals, the cancel and the cluster's time, as of an attempt's last read of its record. */
export class RecordView {
  readonly #job: HeldJob;
  #record: JobRecord;
  /** The time of the last read, on the monotonic clock. */
  #readAt = now();

  constructor(job: HeldJob, record: JobRecord) {
    this.#job = job;
    this.#record = record;
  }

  get key(): string {
    return this.#record.key;
  }

  get signals(): readonly JobStep[] {
    return this.#record.signals;
  }

  get cancelling(): boolean {
    return this.#record.cancelling;
  }

  /** The cluster's time at the last read. The view has every signal that was sent before it. */
  get time(): number {
    return Number(this.#record.nowMs);
  }

  /** Estimates the cluster's current time. */
  now(): number {
    return this.time + Math.floor(now() - this.#readAt);
  }

  async refresh(): Promise<void> {
    const { signals } = this.#record;
    const summary = await this.#job.load({ summary: true });
    this.#record = summary.signalCount > signals.length ? await this.#job.load() : { ...summary, signals };
    this.#readAt = now();
  }
}
