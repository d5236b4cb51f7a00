import { sleep } from "../core/abort.js";
import { encodeStored } from "../core/stored.js";
import { RecordAction } from "../gen/almanac/v1/records_pb.js";
import type { HeldJob } from "./held-job.js";
import { checkLimit } from "./permanent.js";

const maxBytes = 4096;
/** Each update is a write to the cluster's log. */
const interval = 250;

/** Writes the latest progress of a job, one write at a time. */
export class ProgressWriter {
  readonly #job: HeldJob;
  readonly #onError: (error: unknown) => void;
  readonly #flushing = new AbortController();
  #unsent: Uint8Array | undefined;
  #writing: Promise<void> | undefined;

  constructor(job: HeldJob, onError: (error: unknown) => void) {
    this.#job = job;
    this.#onError = onError;
  }

  set(value: unknown): void {
    this.#unsent = checkLimit(() => encodeStored("the progress", value, maxBytes));
    this.#writing ??= this.#write();
  }

  /** Writes the last value without further delay. */
  async flush(): Promise<void> {
    this.#flushing.abort();
    await this.#writing;
  }

  async #write(): Promise<void> {
    while (this.#unsent) {
      const value = this.#unsent;
      this.#unsent = undefined;
      try {
        await this.#job.write({ action: RecordAction.PROGRESS, value });
      } catch (error) {
        if (!this.#job.abort.signal.aborted) this.#onError(error);
      }
      await sleep(interval, this.#flushing.signal);
    }
    this.#writing = undefined;
  }
}
