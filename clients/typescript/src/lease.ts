import { sleep } from "./abort.js";
import { now, startTimer, stopTimer } from "./clock.js";
import { AlmanacError } from "./errors.js";
import { AckOutcome, type Delivery, DeliveryAction } from "./gen/almanac/v1/events_pb.js";
import { backoff, isOutage } from "./retry.js";
import { maxCallTimeout, type Update, type Updater } from "./updater.js";
import { enumName } from "./values.js";

const maxExtensionInterval = 10_000;
/** A handler is signalled up to this long before its deadline, so that it can stop in time. */
const maxStopMargin = 1000;

/** Keeps a delivery by extending its ack deadline, until its result has been reported. */
export class Lease {
  /** Aborts when the job is lost. */
  readonly abort = new AbortController();
  #updater: Updater;
  readonly #delivery: Delivery;
  readonly #duration: number;
  readonly #interval: number;
  #extender: NodeJS.Timeout | undefined;
  #expiry: NodeJS.Timeout | undefined;
  #confirmedAt: number;
  #state: "arrived" | "running" | "reporting" | "ended" = "arrived";

  /** `deliveredAt` is when the ack deadline began, on the monotonic clock. */
  constructor(updater: Updater, delivery: Delivery, deliveredAt: number) {
    this.#updater = updater;
    this.#delivery = delivery;
    this.#duration = Number(delivery.deadlineMs);
    this.#interval = Math.min(this.#duration / 3, maxExtensionInterval);
    this.#confirmedAt = deliveredAt;
  }

  /** Whether the job was in transit for so long that it needs `confirm` before it starts. */
  get stale(): boolean {
    return now() - this.#confirmedAt > this.#duration / 3;
  }

  /** Extends the deadline, and reports whether the worker still holds the job. */
  async confirm(): Promise<boolean> {
    await this.#extend();
    return !this.abort.signal.aborted && this.#timeLeft() > 0;
  }

  start(): void {
    this.#state = "running";
    this.#scheduleExtension(this.#confirmedAt + this.#interval - now());
    this.#restartExpiry();
  }

  /**
   * Reports the result. It retries while the worker may still hold the job, or until it must stop.
   */
  async report(update: Update, stopping: AbortSignal): Promise<void> {
    this.#state = "reporting";
    const stopLimit = now() + maxCallTimeout;
    await this.#deliver(update, () =>
      Math.min(this.#confirmedAt + this.#duration, stopping.aborted ? stopLimit : Infinity),
    );
  }

  end(): void {
    this.#state = "ended";
    stopTimer(this.#extender);
    stopTimer(this.#expiry);
  }

  /**
   * A lost job is still extended, because a cancelled job keeps its ordering key only that long.
   */
  async #extend(): Promise<void> {
    const sentAt = now();
    const update = { action: DeliveryAction.EXTEND, durationMs: this.#delivery.deadlineMs };
    // After a failure, this extension retries only until the next one begins.
    const outcome = await this.#deliver(update, () => sentAt + this.#interval).catch(() => undefined);
    if (outcome === undefined || this.#state === "ended") return;
    if (outcome !== AckOutcome.EXTENDED) {
      this.#lose(`the cluster did not extend its deadline (${enumName(AckOutcome, outcome)})`);
    } else if (sentAt > this.#confirmedAt) {
      this.#confirmedAt = sentAt;
      this.#restartExpiry();
    }
  }

  /**
   * Retries an update that has failed on its own, which the retries of its request do not cover.
   */
  async #deliver(update: Update, retryUntil: () => number): Promise<AckOutcome> {
    for (let retries = 0; ; retries++) {
      try {
        return await this.#updater.send(this.#delivery.id, update, this.#duration);
      } catch (error) {
        this.#updater = this.#updater.elsewhere;
        if (!isOutage(error) || this.#state === "ended" || now() > retryUntil()) throw error;
      }
      await sleep(backoff(retries));
    }
  }

  #scheduleExtension(delay: number): void {
    this.#extender = startTimer(delay, () => {
      this.#scheduleExtension(this.#interval);
      void this.#extend();
    });
  }

  #timeLeft(): number {
    return this.#confirmedAt + this.#duration - Math.min(this.#duration / 10, maxStopMargin) - now();
  }

  #restartExpiry(): void {
    stopTimer(this.#expiry);
    this.#expiry = startTimer(this.#timeLeft(), () =>
      this.#lose("the cluster confirmed no extension before its deadline"),
    );
  }

  #lose(why: string): void {
    if (this.#state !== "reporting") this.abort.abort(new AlmanacError("job_lost", `the job was lost: ${why}`));
  }
}
