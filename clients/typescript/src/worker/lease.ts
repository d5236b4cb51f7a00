import { sleep } from "../core/abort.js";
import { nextTurn, now, startTimer, stopTimer } from "../core/clock.js";
import { AlmanacError } from "../core/errors.js";
import { enumName } from "../core/values.js";
import { Snooze } from "../core/verdicts.js";
import { formatHandle, formatTaskHandle } from "../events/events.js";
import { AckOutcome, type Delivery, DeliveryAction } from "../gen/almanac/v1/events_pb.js";
import { type JobRecord, JobStatus, RecordOutcome } from "../gen/almanac/v1/records_pb.js";
import type { HeldJob, RecordChange } from "../steps/held-job.js";
import { backoff, isOutage } from "../transport/retry.js";
import { type Answer, maxCallTimeout, type Updater } from "./updater.js";

const maxExtensionInterval = 10_000;
/** A handler is signalled up to this long before its deadline, so that it can stop in time. */
const maxStopMargin = 1000;
/** A larger result may itself be why its report has failed, on a slow link. */
const maxOverdueBytes = 64 * 1024;

export const resultBytes = (answer: Answer): number => ("record" in answer ? (answer.record.value?.length ?? 0) : 0);

/** Keeps a delivery by extending its ack deadline, and retries its ack or other answer. */
export class Lease implements HeldJob {
  /** Aborts when the job is lost. */
  readonly abort = new AbortController();
  /** The job's failures as the cluster counts them. A new name in its record resets them. */
  failures: number;
  /** Whether a blocked event loop has lost the job. That is a failure, or it could repeat forever. */
  blocked = false;
  #updater: Updater;
  readonly #delivery: Delivery;
  readonly #duration: number;
  readonly #interval: number;
  readonly #latestStart: number;
  #extender: NodeJS.Timeout | undefined;
  #extendAt = Infinity;
  /** How late the extensions have been in total, since the last confirmation. */
  #lag = 0;
  #expiry: NodeJS.Timeout | undefined;
  #confirmedAt: number;
  /** When `confirm` last returned. */
  #checkedAt = -Infinity;
  #state: "arrived" | "running" | "reporting" | "ended" = "arrived";

  /** `deliveredAt` is the earliest start of the ack deadline, on the monotonic clock. */
  constructor(updater: Updater, delivery: Delivery, deliveredAt: number) {
    this.#updater = updater;
    this.#delivery = delivery;
    this.failures = delivery.failures;
    this.#duration = Number(delivery.deadlineMs);
    this.#interval = Math.min(this.#duration / 3, maxExtensionInterval);
    this.#confirmedAt = deliveredAt;
    this.#latestStart = delivery.expiresInMs > 0n ? deliveredAt + Number(delivery.expiresInMs) : Infinity;
  }

  /**
   * Returns the job to its node if it may have expired since its delivery, as it can while other
   * handlers block the event loop. The node then ends it, or delivers it again.
   */
  snoozeIfExpired(): void {
    if (this.#latestStart !== Infinity && now() > this.#latestStart) throw new Snooze(0);
  }

  /** The signal of `abort`. It checks the deadline, whose timer cannot fire while handlers block. */
  get signal(): AbortSignal {
    if (this.#state === "running" && this.#timeLeft() <= 0) this.#expire();
    return this.abort.signal;
  }

  /** Identifies the delivery in a transaction. */
  get receipt(): { topic: string; group: string; deliveryId: string } {
    return { topic: this.#updater.topic, group: this.#updater.group, deliveryId: this.#delivery.id };
  }

  /** The job's handle as text. For a job without an ID, it ends with the partition and the position. */
  get address(): string {
    const { topic } = this.#updater;
    const { messageId, orderingKey, partition, position } = this.#delivery;
    if (messageId) return formatTaskHandle(topic, messageId, Buffer.from(orderingKey).toString());
    return `${encodeURIComponent(topic)}//${partition}/${formatHandle(position)}`;
  }

  /**
   * Whether the cluster knows of an earlier delivery of the job. A retry of a dead letter starts at
   * attempt 1.
   */
  get redelivered(): boolean {
    return this.#delivery.attempt > 1 || this.#delivery.replayed;
  }

  /**
   * Whether the job has waited for so long that it needs `confirm` before it starts. Directly after a
   * slow confirmation, another would be no faster.
   */
  get stale(): boolean {
    return now() - this.#confirmedAt > this.#duration / 3 && now() - this.#checkedAt > this.#duration / 10;
  }

  /** Extends the deadline, and reports whether the worker still holds the job. */
  async confirm(): Promise<boolean> {
    await this.#extend();
    this.#checkedAt = now();
    return !this.abort.signal.aborted && this.#timeLeft() > 0;
  }

  /**
   * Waits until a stale job may start, and reports whether the worker still holds it. Each job
   * checks that in a turn of its own, because the handlers before it may block the event loop.
   */
  async awaitTurn(): Promise<boolean> {
    do {
      await nextTurn();
      if (!this.stale) return !this.abort.signal.aborted && this.#timeLeft() > 0;
    } while (await this.confirm());
    return false;
  }

  start(): void {
    this.#state = "running";
    this.#scheduleExtension(this.#confirmedAt + this.#interval - now());
    this.#restartExpiry();
  }

  /** Reads the job's record. Like `write`, it throws if the job is lost. */
  async load({ summary } = { summary: false }): Promise<JobRecord> {
    for (;;) {
      const record = await this.whileHeld((updater) => updater.load(this.#delivery, summary));
      if (this.abort.signal.aborted) throw this.abort.signal.reason;
      if (!record) continue;
      if (record.status < JobStatus.SUCCEEDED) return record;
      throw this.lose(`it has ended (${enumName(JobStatus, record.status)})`);
    }
  }

  async write(change: RecordChange): Promise<RecordOutcome> {
    const outcome = await this.whileHeld((updater) => updater.write(this.#delivery, change), change.value?.length);
    if (outcome === RecordOutcome.LATE) throw this.lose("its delivery has ended");
    return outcome;
  }

  /** Repeats a call through an outage, until the job's signal aborts. */
  whileHeld<T>(call: (updater: Updater) => Promise<T>, valueBytes = 0): Promise<T> {
    return this.#deliver(call, () => (this.abort.signal.aborted ? 0 : Infinity), valueBytes);
  }

  /** Signals the handler, and returns the reason. */
  lose(why: string): AlmanacError {
    const error = new AlmanacError("job_lost", `the job was lost: ${why}`);
    if (this.#state !== "reporting") this.abort.abort(error);
    return error;
  }

  /**
   * Reports the result. It retries while the worker may still hold the job, or until it must stop.
   * It returns the answer's warning, if that applies.
   */
  async report(answer: Answer, stopping: AbortSignal): Promise<Error | undefined> {
    this.#state = "reporting";
    const stopLimit = now() + maxCallTimeout;
    const retryUntil = (): number =>
      Math.min(this.#confirmedAt + this.#duration, stopping.aborted ? stopLimit : Infinity);
    const outcome = await this.#deliver((updater) => this.#answer(updater, answer), retryUntil, resultBytes(answer));
    return "record" in answer && outcome === RecordOutcome.DONE ? answer.warning : undefined;
  }

  /**
   * Repeats a report that an outage has delayed past the deadline, until the worker stops. The range's
   * next leader accepts it for a few seconds.
   */
  async reportOverdue(answer: Answer, stopping: AbortSignal): Promise<void> {
    if (stopping.aborted || resultBytes(answer) > maxOverdueBytes) return;
    const retryUntil = (): number => (stopping.aborted ? 0 : Infinity);
    await this.#deliver((updater) => this.#answer(updater, answer), retryUntil, resultBytes(answer)).catch(() => {});
  }

  #answer(updater: Updater, answer: Answer): Promise<unknown> {
    return "record" in answer ? updater.write(this.#delivery, answer.record) : updater.send(this.#delivery, answer);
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
    const send = (updater: Updater): Promise<AckOutcome> => updater.send(this.#delivery, update);
    // After a failure, this extension retries only until the next one begins.
    const outcome = await this.#deliver(send, () => sentAt + this.#interval).catch(() => undefined);
    if (outcome === undefined || this.#state === "ended") return;
    if (outcome !== AckOutcome.EXTENDED) {
      this.lose(`the cluster did not extend its deadline (${enumName(AckOutcome, outcome)})`);
    } else if (sentAt > this.#confirmedAt) {
      this.#confirmedAt = sentAt;
      this.#lag = 0;
      this.#restartExpiry();
    }
  }

  /**
   * Retries an update that has failed on its own, which the retries of its request do not cover.
   */
  async #deliver<T>(send: (updater: Updater) => Promise<T>, retryUntil: () => number, valueBytes = 0): Promise<T> {
    const { resendLimit } = this.#updater;
    for (let retries = 0; ; retries++) {
      const endpoint = this.#updater.nodes.current;
      try {
        if (retries === 0) return await send(this.#updater);
        return await resendLimit.run(valueBytes, () => send(this.#updater));
      } catch (error) {
        this.#updater = this.#updater.fallback(this.#delivery.partition);
        this.#updater.nodes.failOver(endpoint);
        let pauses = retries;
        do {
          if (!isOutage(error) || this.#state === "ended" || now() > retryUntil()) throw error;
          await sleep(backoff(pauses++));
        } while (!resendLimit.hasRoom(valueBytes));
      }
    }
  }

  #scheduleExtension(delay: number): void {
    this.#extendAt = now() + Math.max(delay, 0);
    this.#extender = startTimer(delay, () => {
      this.#lag = this.#currentLag();
      this.#scheduleExtension(this.#interval);
      void this.#extend();
    });
  }

  #timeLeft(): number {
    return this.#confirmedAt + this.#duration - Math.min(this.#duration / 10, maxStopMargin) - now();
  }

  #restartExpiry(): void {
    stopTimer(this.#expiry);
    this.#expiry = startTimer(this.#timeLeft(), () => this.#expire());
  }

  #expire(): void {
    if (this.abort.signal.aborted) return;
    this.blocked = this.#currentLag() > this.#duration / 6;
    if (this.blocked) this.lose("the event loop was blocked, so the worker could not extend its deadline");
    else this.lose("the cluster confirmed no extension before its deadline");
  }

  #currentLag(): number {
    return this.#lag + Math.max(now() - this.#extendAt, 0);
  }
}
