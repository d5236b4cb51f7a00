import { inspect } from "node:util";
import { sleep } from "../core/abort.js";
import { now } from "../core/clock.js";
import { AlmanacError, hasReason, invalid } from "../core/errors.js";
import { checkOptions } from "../core/options.js";
import { millis } from "../core/values.js";
import { warnOnce } from "../core/warnings.js";
import { type CancelOptions, type CancelOutcome, formatTaskHandle, knowsKey } from "../events/events.js";
import { checkSignal, JobError, type JobState, type SignalOutcome } from "../events/records.js";
import type { Transaction } from "../transactions/transaction.js";
import type { CallOptions } from "../transport/call.js";
import { backoff } from "../transport/retry.js";
import type { Backend } from "./backend.js";
import type { DatabaseTransaction } from "./database.js";
import { group } from "./format.js";
import { cancelInDatabase, checkTransaction, type InTransaction, signalInDatabase } from "./outbox.js";

const outboxHint = "to reach a job that may still be in the outbox, pass the option database";

/** Refers to one job of a task or a workflow. `almanac.taskHandle` rebuilds it from its string. */
export class TaskHandle<Result = unknown> {
  readonly queue: string;
  readonly id: string;
  readonly key: string | undefined;
  /**
   * Whether the enqueue has dropped its job because the ID was taken. The handle then refers to the
   * earlier job. It is undefined in a transaction, and for a rebuilt handle.
   */
  readonly duplicate: boolean | undefined;
  readonly #client: Backend;
  /** Whether the ID can still name an earlier job, until the relay has applied the row. */
  readonly #mayLag: boolean;

  /** @internal */
  constructor(
    client: Backend,
    queue: string,
    id: string,
    key: string | undefined,
    duplicate?: boolean,
    mayLag = false,
  ) {
    this.#client = client;
    this.#mayLag = mayLag;
    this.queue = queue;
    this.id = id;
    this.key = key;
    this.duplicate = duplicate;
  }

  /** @internal */
  get [knowsKey](): true {
    return true;
  }

  /** The status is "unknown" while the job is in the outbox, after a rollback, and after its retention. */
  async state(options?: CallOptions): Promise<JobState<Result>> {
    try {
      return await this.#client.getJob(this.queue, group, this, options);
    } catch (error) {
      if (!hasReason(error, "not_found")) throw error;
      return {
        status: "unknown",
        cancelling: false,
        progress: undefined,
        result: undefined,
        error: "",
        failures: 0,
        next: undefined,
        attempts: [],
        waitsFor: undefined,
        expired: false,
      };
    }
  }

  /**
   * Like `almanac.result`, but it also waits for a job that does not exist yet. It fails with
   * "invalid_argument" if the handle comes from an enqueue with both `id` and `database`.
   */
  async result(options: CallOptions = {}): Promise<Result> {
    checkOptions("result", options);
    if (this.#mayLag) {
      throw invalid(
        `cannot wait for the job ${this}, because its ID may name an earlier job while it is in the outbox`,
        "enqueue it without an id; or if the ID is new, rebuild the handle with almanac.taskHandle",
      );
    }
    const { signal, timeout = this.#client.connection.timeout } = options;
    const deadline = now() + millis(timeout);
    for (let retries = 0; ; retries++) {
      try {
        return await this.#client.result(this.queue, group, this, { signal, timeout: Math.max(deadline - now(), 0) });
      } catch (cause) {
        if (cause instanceof JobError) cause.job = this.toString();
        const missing = cause instanceof JobError ? cause.status === "unknown" : hasReason(cause, "not_found");
        if (!missing) throw cause;
        await sleep(Math.min(backoff(retries), deadline - now()), signal, this.#client.connection.closed);
        if (now() < deadline) continue;
        const remedy = "it may be in the outbox, rolled back, or past its retention";
        throw new AlmanacError("deadline_exceeded", `the job ${this} is still unknown`, { remedy, cause });
      }
    }
  }

  /**
   * Cancels the job. A started workflow can clean up first, unless `force` is set. In a transaction,
   * it has no outcome and no `force`. Only `database` reaches a job that is in the outbox.
   */
  async cancel(options: InTransaction | (CancelOptions & CallOptions) = {}): Promise<CancelOutcome | undefined> {
    const { tx, database, ...call } = options as CancelOptions & InTransaction & CallOptions;
    checkOptions(tx || database ? "a cancel in a transaction" : "cancel", options);
    checkTransaction(options as InTransaction);
    if (tx) tx.cancel(this.queue, this, { ifUnfinished: true });
    else if (database) await cancelInDatabase(database, this);
    else return this.#cancelNow(call);
    return undefined;
  }

  /** In a transaction, it returns no outcome. Only `database` reaches a job that is in the outbox. */
  sendSignal(
    name: string,
    value: unknown,
    options: { tx: Transaction } | { database: DatabaseTransaction },
  ): Promise<undefined>;
  sendSignal(name: string, value?: unknown, options?: CallOptions): Promise<SignalOutcome>;
  async sendSignal(
    name: string,
    value?: unknown,
    options: InTransaction & CallOptions = {},
  ): Promise<SignalOutcome | undefined> {
    const { tx, database, ...call } = options;
    checkOptions(tx || database ? "a signal in a transaction" : "sendSignal", options);
    checkTransaction(options);
    checkSignal(name);
    if (tx) tx.sendSignal(this.queue, this, name, value);
    else if (database) await signalInDatabase(database, this, name, value);
    else return this.#client.sendSignal(this.queue, this, name, value, call).catch(mentionOutbox);
    return undefined;
  }

  async #cancelNow(options: CancelOptions & CallOptions): Promise<CancelOutcome> {
    const outcome = await this.#client.cancel(this.queue, this, options).catch(mentionOutbox);
    const reachedCluster = this.duplicate !== undefined;
    if (outcome === "not_found" && !reachedCluster) {
      warnOnce(`a cancel has not found its job in queue "${this.queue}"; ${outboxHint}`);
    }
    return outcome;
  }

  toString(): string {
    return formatTaskHandle(this.queue, this.id, this.key);
  }

  toJSON(): string {
    return this.toString();
  }
}

function mentionOutbox(cause: unknown): never {
  if (!hasReason(cause, "not_found")) throw cause;
  throw new AlmanacError("not_found", `${cause.message}; ${outboxHint}`, { remedy: cause.remedy, cause });
}

export function parseHandle<Result>(client: Backend, text: string): TaskHandle<Result> {
  try {
    const [queue, id, key, ...rest] = text.split("/").map(decodeURIComponent);
    if (queue && id && rest.length === 0) return new TaskHandle(client, queue, id, key);
  } catch {
    // A bad escape gets the same error as a missing part.
  }
  throw invalid(`${inspect(text)} is not the handle of a task`, 'it has the form "queue/id" or "queue/id/key"');
}
