import { onAbort } from "../core/abort.js";
import { nextTurn } from "../core/clock.js";
import { AlmanacError, hasReason, invalid } from "../core/errors.js";
import { checkNoOptions } from "../core/options.js";
import { checkName, decodeStored } from "../core/stored.js";
import type { JobRecord } from "../gen/almanac/v1/records_pb.js";
import type { Transaction } from "../transactions/transaction.js";
import type { HeldJob } from "./held-job.js";
import { checkNotNested, enclose } from "./nesting.js";
import { checkLimit, checkUsage, isPermanent, markMisuse, withCauses } from "./permanent.js";
import { ProgressWriter } from "./progress.js";
import { isUnhandled, markHandled } from "./rejections.js";
import { StepStore } from "./step-store.js";

/** Why an attempt accepts no further calls. */
type Halt = { kind: "end" } | { kind: "failure"; error: object };

const skips = {
  end: { cause: "the handler had ended", remedy: "await every step" },
  failure: {
    cause: "an earlier step had failed",
    remedy: "to continue after an error, catch it inside the step's function, and return it as a value",
  },
};

/** Tracks the steps of one attempt, which halts once. */
export class Steps {
  /** Whether a call has failed after the job's signal aborted. */
  interrupted = false;
  readonly #job: HeldJob;
  readonly #keyspace: string;
  readonly #load: () => Promise<JobRecord>;
  readonly #onError: (error: unknown) => void;
  readonly #names = new Set<string>();
  /** The name of each call in flight. */
  readonly #inFlight = new Map<Promise<unknown>, string>();
  /** For each error, the name of the first call that has thrown it. */
  readonly #errors = new Map<unknown, string>();
  #record: Promise<StepStore> | undefined;
  #store: StepStore | undefined;
  #progress: ProgressWriter | undefined;
  #halt: Halt | undefined;
  #unsettled = 0;
  #unawaited = false;
  #refused = false;
  #ended = false;

  constructor(job: HeldJob, keyspace: string, load: () => Promise<JobRecord>, onError: (error: unknown) => void) {
    this.#job = job;
    this.#keyspace = keyspace;
    this.#load = load;
    this.#onError = onError;
  }

  get usesRecord(): boolean {
    return this.#record !== undefined || this.#progress !== undefined;
  }

  step<T>(name: string, run: (idempotencyKey: string) => unknown, options: unknown): Promise<T> {
    return this.#call(name, options, (record) => record.step(name, enclose(this, name, run)));
  }

  transaction<T>(name: string, run: (tx: Transaction) => unknown, options: unknown): Promise<T> {
    return this.#call(name, options, (record) => record.transaction(name, enclose(this, name, run)));
  }

  progress(value: unknown): void {
    if (this.#ended) return;
    this.#progress ??= new ProgressWriter(this.#job, this.#onError);
    this.#progress.set(value);
  }

  /**
   * Rejects further calls, and waits until those in flight are stored or the job's signal aborts.
   */
  async end(): Promise<void> {
    this.#ended = true;
    this.#unawaited = this.#unsettled > 0;
    this.#halt ??= { kind: "end" };
    if (this.#inFlight.size > 0 || this.#progress) {
      await new Promise<unknown>((resolve) => {
        onAbort(this.#job.abort.signal, () => resolve(undefined));
        void Promise.allSettled([...this.#inFlight.keys(), this.#progress?.flush()]).then(resolve);
      });
    }
    if (this.#halt.kind === "failure") await nextTurn(); // `isUnhandled` needs it.
  }

  /** Throws if a failure has kept a call from completing, or the handler has not waited for one. */
  throwIfIncomplete(): void {
    if (this.#halt?.kind === "failure") {
      const ignored = this.#refused ? this.#halt.error : this.#errors.keys().find(isUnhandled);
      if (ignored) throw ignored;
    }
    if (!this.#unawaited) return;
    const error = invalid("the handler has returned while a step was in flight", skips.end.remedy);
    // A retry can cure the loser of a race, by finding its value. If all values were stored, it cannot.
    throw this.#store?.onlyReplayed ? markMisuse(error) : error;
  }

  /** Reports the failure of a call in a job that succeeds, whose handler has caught it or let it lose a race. */
  reportFailure(): void {
    if (this.#halt?.kind === "failure") this.#onError(this.#halt.error);
  }

  /** Reports whether a retry cannot cure a handler's error, which may have replaced that of a call. */
  exceedsLimit(error: unknown): boolean {
    return [...withCauses(error), ...this.#errors.keys()].some(isPermanent);
  }

  noteOrigin(error: unknown, name: string): void {
    if (!this.#errors.has(error)) this.#errors.set(error, name);
  }

  /** Returns the name of the call that has caused an error, if any has. */
  originOf(error: unknown): string | undefined {
    if (hasReason(error, "job_timeout") && !this.#errors.has(error)) return [...this.#inFlight.values()][0];
    return this.#errors.get(withCauses(error).find((cause) => this.#errors.has(cause)));
  }

  async #call<T>(name: string, options: unknown, run: (record: StepStore) => Promise<Uint8Array>): Promise<T> {
    if (this.#halt) throw this.#refuse(name, this.#halt);
    this.#unsettled++;
    try {
      this.#claim(name);
      checkUsage(() => checkNoOptions(`the step "${name}" of a task`, options));
      this.#record ??= this.#loadStore();
      const value = await this.#track(name, this.#record.then(run));
      return decodeStored<T>(value);
    } catch (thrown) {
      const error = markHandled(thrown);
      this.noteOrigin(error, name);
      this.interrupted ||= this.#job.abort.signal.aborted;
      this.#halt ??= { kind: "failure", error };
      throw error;
    } finally {
      this.#unsettled--;
    }
  }

  async #loadStore(): Promise<StepStore> {
    this.#store = new StepStore(this.#job, this.#keyspace, await this.#load());
    return this.#store;
  }

  #track<V>(name: string, call: Promise<V>): Promise<V> {
    const remove = () => this.#inFlight.delete(call);
    this.#inFlight.set(call, name);
    call.then(remove, remove);
    return call;
  }

  #refuse(name: string, halt: Halt): object {
    this.#refused = true;
    this.#reportSkip(name, halt);
    return markHandled(haltError(name, halt));
  }

  #reportSkip(name: string, { kind }: Halt): void {
    if (!this.#ended && this.interrupted) return;
    const { cause, remedy } = skips[kind];
    this.#onError(new AlmanacError("step_skipped", `"${name}" has not run, because ${cause}`, { remedy }));
  }

  #claim(name: string): void {
    checkLimit(() => checkName(name));
    if (this.#job.signal.aborted) throw this.#job.signal.reason;
    checkUsage(() => checkNotNested(this, name));
    if (this.#names.has(name)) {
      const remedy = "in a loop, add the item's ID or number to the name";
      throw markMisuse(invalid(`the name "${name}" is used twice in one attempt`, remedy));
    }
    this.#names.add(name);
  }
}

function haltError(name: string, halt: Halt): object {
  if (halt.kind === "failure") return halt.error;
  return new AlmanacError("closed", `the handler has ended before "${name}"`, { remedy: skips.end.remedy });
}
