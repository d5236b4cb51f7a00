import { create } from "@bufbuild/protobuf";
import { Abort, abortable, onAbort, sleep } from "../core/abort.js";
import { now, startTimer, stopTimer } from "../core/clock.js";
import { AlmanacError, cancelled, hasReason } from "../core/errors.js";
import { millis } from "../core/values.js";
import { type EventOptions, type EventRef, encodeRef, formatTaskHandle, type Published } from "../events/events.js";
import { encodeSignal } from "../events/records.js";
import { EventRefSchema } from "../gen/almanac/v1/events_pb.js";
import {
  RecordOutcome,
  Records,
  type RecordsSignalRequest,
  RecordsSignalRequestSchema,
} from "../gen/almanac/v1/records_pb.js";
import { type CallOptions, policyOf } from "../transport/call.js";
import { backoff } from "../transport/retry.js";
import type { Backend } from "./backend.js";
import { group } from "./format.js";

/** The part of a Queue that a delivery needs. */
interface Destination {
  readonly client: Backend;
  readonly name: string;
  create(): Promise<void>;
  noteFailure(error: unknown): void;
}

/** The event that starts the workflow. */
type Start = EventOptions & { readonly id: string; readonly key?: string | undefined };

const maxStartBytes = 255 * 1024;

/** Returns the arguments with which the node restarts a workflow that has not read the signal. */
function encodeStart(payload: Uint8Array): Uint8Array {
  const start = Buffer.concat([Buffer.from('{"args":'), payload, Buffer.from("}")]);
  if (start.length <= maxStartBytes) return start;
  const message = `the arguments of signalOrStart need ${start.length} bytes, but the limit is ${maxStartBytes}`;
  throw new AlmanacError("too_large", message, { remedy: "store the value elsewhere, and pass a reference to it" });
}

/** One call of `signalOrStart`. */
export class SignalDelivery {
  readonly #queue: Destination;
  readonly #start: Start;
  readonly #request: RecordsSignalRequest;
  readonly #abortSignal: AbortSignal | undefined;
  readonly #timeout: number;
  readonly #began = now();

  /** It encodes the signal at once, so that an invalid one starts no workflow. */
  constructor(queue: Destination, start: Start, name: string, value: unknown, options: CallOptions) {
    this.#queue = queue;
    this.#start = start;
    const event = { id: start.id, key: start.key };
    this.#request = create(RecordsSignalRequestSchema, encodeSignal(queue.name, event, name, value));
    this.#abortSignal = options.signal;
    this.#timeout = millis(options.timeout ?? queue.client.connection.timeout);
  }

  /** Returns the job that has stored the signal. */
  async run(payload: Uint8Array): Promise<Published> {
    const { client } = this.#queue;
    this.#request.start = encodeStart(payload);
    for (let repeats = 0; ; repeats++) {
      const job = await this.#try(payload);
      if (job) return job;
      const pause = repeats === 0 ? 0 : backoff(repeats);
      // A write at the last moment would only turn a definite failure into an unknown outcome.
      if (this.#timeLeft() - pause < this.#timeout / 10) {
        const remedy = "make the workflow wait for the signal with flow.receive, or raise the timeout";
        throw this.#notStored("deadline_exceeded", "has ended each time before the signal arrived", remedy);
      }
      if (pause > 0) await sleep(pause, this.#abortSignal, client.connection.closed);
    }
  }

  /** Returns undefined only if the signal was certainly not stored, because its job was gone. */
  async #try(payload: Uint8Array): Promise<Published | undefined> {
    try {
      await this.#createQueue();
      const job = await this.#enqueue(payload);
      if (job.outcome === "duplicate" && !(await this.#isListening(job))) return undefined;
      const outcome = await this.#signal(job);
      if (outcome === RecordOutcome.DUPLICATE) {
        throw this.#notStored("already_exists", "has the ID of a task", "use another ID");
      }
      return outcome === RecordOutcome.DONE ? job : undefined;
    } catch (error) {
      if (!hasReason(error, "not_found")) throw error;
      this.#queue.noteFailure(error); // The job has expired, or its queue was deleted.
      return undefined;
    }
  }

  async #enqueue(payload: Uint8Array): Promise<Published> {
    const { client, name } = this.#queue;
    try {
      return await client.publish(name, payload, { ...this.#start, unique: "unfinished", ...this.#limits() });
    } catch (error) {
      // If a dead or cancelling workflow has caused the refusal, this throws the reason for that.
      if (hasReason(error, "invalid_argument"))
        await this.#isListening({ id: this.#start.id, key: this.#start.key ?? "" });
      throw error;
    }
  }

  /** All callers share the creation, so it continues after this one has given up. */
  async #createQueue(): Promise<void> {
    if (this.#abortSignal?.aborted) throw cancelled(this.#abortSignal);
    const abort = new Abort();
    const timer = startTimer(this.#timeLeft(), () => {
      abort.abort(new AlmanacError("deadline_exceeded", `the queue "${this.#queue.name}" was not ready in time`));
    });
    const removeListener = onAbort(this.#abortSignal, () => abort.abort(cancelled(this.#abortSignal)));
    try {
      await abortable(this.#queue.create(), abort);
    } finally {
      stopTimer(timer);
      removeListener();
    }
  }

  /** The cluster would store a signal for a dead or cancelling workflow, which might never read it. */
  async #isListening(job: EventRef): Promise<boolean> {
    const { client, name } = this.#queue;
    const state = await client.getJob(name, group, job, this.#limits()).catch((error) => {
      // The group is missing until a worker starts, if the producer may not create it.
      if (!hasReason(error, "not_found")) throw error;
    });
    if (state?.status === "dead") {
      const remedy = 'fix the cause and run "almanac event retry", or free the ID with cancel({ force: true })';
      throw this.#notStored("workflow_dead", "is dead", remedy);
    }
    if (state?.cancelling) {
      throw this.#notStored("workflow_cancelling", "is being cancelled", "repeat the call once it has cleaned up");
    }
    // Another group of the topic can hold the ID of a job that the workers have finished.
    return state?.status !== "succeeded" && state?.status !== "finished";
  }

  /**
   * Addresses the job by its position. With the ID, the retry after a lost response could reach the
   * job's successor, and store the signal a second time.
   */
  async #signal(job: Published): Promise<RecordOutcome> {
    const request = { ...this.#request, event: create(EventRefSchema, encodeRef(job)) };
    const policy = policyOf("write", this.#limits());
    const { outcome } = await this.#queue.client.connection.call(Records.method.signal, request, policy);
    return outcome;
  }

  #limits(): CallOptions {
    return { signal: this.#abortSignal, timeout: this.#timeLeft() };
  }

  #timeLeft(): number {
    return Math.max(this.#began + this.#timeout - now(), 0);
  }

  #notStored(reason: string, condition: string, remedy: string): AlmanacError {
    const workflow = formatTaskHandle(this.#queue.name, this.#start.id, this.#start.key);
    const message = `the signal "${this.#request.name}" was not stored, because the workflow ${workflow} ${condition}`;
    return new AlmanacError(reason, message, { remedy });
  }
}
