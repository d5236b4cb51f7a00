import { onAbort } from "../core/abort.js";
import { nextTurn, settlesWithin } from "../core/clock.js";
import { AlmanacError, hasReason, invalid } from "../core/errors.js";
import { rejectUnknown } from "../core/options.js";
import { checkName, decodeStored } from "../core/stored.js";
import { type Duration, delayMillis, millis, type Optional } from "../core/values.js";
import { RecordAction } from "../gen/almanac/v1/records_pb.js";
import type { Transaction } from "../transactions/transaction.js";
import type { Children } from "./batch.js";
import { runAll } from "./children.js";
import type { HeldJob, RecordChange } from "./held-job.js";
import { checkNotNested, enclose } from "./nesting.js";
import { checkLimit, checkUsage, isPermanent, markMisuse, markPermanent, withCauses } from "./permanent.js";
import { ProgressWriter } from "./progress.js";
import { markHandled } from "./rejections.js";
import { StepStore, Waiting } from "./step-store.js";
import { Suspension } from "./suspension.js";

const maxSleep = millis("365d");
const checkInterval = 1000;
/** Limits a suspension that has skipped a call, because the job may be waiting for its effect. */
const skipRetryDelay = 60_000;

/** Why an attempt accepts no further calls. */
type Halt = { kind: "suspension" } | { kind: "end" } | { kind: "failure"; error: object };

const skips = {
  end: { cause: "the handler had ended", remedy: "await every step" },
  failure: {
    cause: "an earlier step had failed",
    remedy: "to continue after an error, catch it inside the step's function, and return it as a value",
  },
  suspension: {
    cause: "the job was already suspended",
    remedy:
      "in a catch or finally block around a sleep or wait, skip the step if the error is a Suspension; " +
      "in a concurrent branch, move the slow work that precedes it into a step",
  },
};

/** Tracks the step-like calls of one attempt, which halts once. */
export class Steps {
  /** Whether a call has failed after the job's signal aborted. */
  interrupted = false;
  readonly #job: HeldJob;
  readonly #keyspace: string;
  readonly #onError: (error: unknown) => void;
  readonly #names = new Set<string>();
  /** The name of each call in flight. */
  readonly #inFlight = new Map<Promise<unknown>, string>();
  /** For each error, the name of the first call that has thrown it. */
  readonly #errors = new Map<unknown, string>();
  readonly #blocked = new Set<{ until: string | number; wake: () => void }>();
  #record: Promise<StepStore> | undefined;
  #progress: ProgressWriter | undefined;
  #halt: Halt | undefined;
  #unsettled = 0;
  #unawaited = false;
  #refused = false;
  #skipped = false;
  #ended = false;

  constructor(job: HeldJob, keyspace: string, onError: (error: unknown) => void) {
    this.#job = job;
    this.#keyspace = keyspace;
    this.#onError = onError;
  }

  get usesRecord(): boolean {
    return this.#record !== undefined || this.#progress !== undefined;
  }

  step<T>(name: string, run: (idempotencyKey: string) => unknown): Promise<T> {
    return this.#call(name, (record) => record.step(name, enclose(this, name, run)), decodeStored<T>);
  }

  transaction<T>(name: string, run: (tx: Transaction) => unknown): Promise<T> {
    return this.#call(name, (record) => record.transaction(name, enclose(this, name, run)), decodeStored<T>);
  }

  sleep(name: string, duration: Duration): Promise<void> {
    return this.#call(name, (record) => record.sleep(name, sleepField(duration)), decodeStored<void>);
  }

  waitFor<T>(name: string, options: Optional<{ timeout: Duration }>): Promise<T> {
    const wait = (record: StepStore) => {
      checkUsage(() => rejectUnknown("waitFor", options));
      return record.wait(name, options.timeout === undefined ? undefined : sleepField(options.timeout));
    };
    return this.#call(name, wait, decodeStored<T>);
  }

  runAll<T>(name: string, children: Children): Promise<PromiseSettledResult<T>[]> {
    const run = (record: StepStore) => runAll<T>(this.#job, record, name, children);
    return this.#call(name, run, (outcomes) => outcomes);
  }

  progress(value: unknown): void {
    if (this.#ended || this.#halt?.kind === "suspension") return;
    this.#progress ??= new ProgressWriter(this.#job, this.#onError);
    this.#progress.set(value);
  }

  /**
   * Rejects further calls, and waits until those in flight are stored or the job's signal aborts.
   * If the job is suspended, it returns the write that must end the delivery.
   */
  async end(): Promise<RecordChange | undefined> {
    this.#ended = true;
    this.#unawaited = this.#unsettled > 0;
    this.#haltFor({ kind: "end" });
    if (this.#inFlight.size > 0 || this.#progress) {
      await new Promise<unknown>((resolve) => {
        onAbort(this.#job.abort.signal, () => resolve(undefined));
        void Promise.allSettled([...this.#inFlight.keys(), this.#progress?.flush()]).then(resolve);
      });
    }
    if (this.#halt?.kind !== "suspension") return undefined;
    const conditions = [...this.#blocked].map(({ until }) => until);
    const awaited = conditions.filter((until) => typeof until === "string");
    const delays = conditions.filter((until) => typeof until === "number");
    if (this.#skipped) delays.push(skipRetryDelay);
    const durationMs = delays.length > 0 ? BigInt(Math.min(...delays)) : undefined;
    return { action: RecordAction.SUSPEND, awaited, durationMs };
  }

  /** Throws if a failure has kept a call from completing, or the handler has not waited for one. */
  throwIfIncomplete(): void {
    if (this.#halt?.kind === "failure" && (this.#refused || this.#blocked.size > 0)) throw this.#halt.error;
    if (this.#unawaited)
      throw invalid("the handler has returned while a step, sleep or wait was in flight", skips.end.remedy);
  }

  /** Reports the failure of a call in a job that succeeds, whose handler may never have seen it. */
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

  async #call<V, T>(
    name: string,
    run: (record: StepStore) => Promise<V | Waiting<V>>,
    decode: (value: V) => T,
  ): Promise<T> {
    if (this.#halt) throw this.#refuse(name, this.#halt);
    this.#unsettled++;
    try {
      this.#claim(name);
      this.#record ??= this.#job.load().then((record) => new StepStore(this.#job, this.#keyspace, record));
      const value = await this.#track(name, this.#record.then(run));
      return decode(value instanceof Waiting ? await this.#block(name, value) : value);
    } catch (thrown) {
      const error = markHandled(thrown);
      this.noteOrigin(error, name);
      this.interrupted ||= this.#job.abort.signal.aborted;
      this.#haltFor({ kind: "failure", error });
      throw error;
    } finally {
      this.#unsettled--;
    }
  }

  #track<V>(name: string, call: Promise<V>): Promise<V> {
    const remove = () => this.#inFlight.delete(call);
    this.#inFlight.set(call, name);
    call.then(remove, remove);
    return call;
  }

  /** Returns the value of a wait that ends while other calls are in flight, or suspends the job. */
  async #block<V>(name: string, { until, check }: Waiting<V>): Promise<V> {
    const { promise: halted, resolve: wake } = Promise.withResolvers<void>();
    const blocked = { until, wake };
    this.#blocked.add(blocked);
    void this.#whenIdle(() => this.#blocked.has(blocked) && this.#haltFor({ kind: "suspension" }));
    while (!this.#halt) {
      if (await settlesWithin(halted, checkInterval)) continue;
      // A check does not count as in flight, or several waits could keep each other awake.
      const value = await Promise.race([check(), halted]);
      if (this.#halt || value instanceof Waiting) continue;
      this.#blocked.delete(blocked);
      return value as V;
    }
    throw haltError(name, this.#halt);
  }

  async #whenIdle(run: () => void): Promise<void> {
    // A concurrent branch of the handler gets a turn in which to start its next step.
    do {
      await Promise.allSettled(this.#inFlight.keys());
      await nextTurn();
    } while (this.#inFlight.size > 0);
    run();
  }

  #haltFor(halt: Halt): void {
    if (this.#halt) return;
    this.#halt = halt;
    for (const { wake } of this.#blocked) wake();
  }

  #refuse(name: string, halt: Halt): object {
    this.#refused = true;
    void this.#reportSkip(name, halt);
    return markHandled(haltError(name, halt));
  }

  async #reportSkip(name: string, { kind }: Halt): Promise<void> {
    if (!this.#ended) {
      if (kind === "failure" && this.interrupted) return;
      if (kind === "suspension" && (await this.#record)?.has(name)) return;
      this.#skipped = true;
    }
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
  if (halt.kind === "suspension") return new Suspension(`the job is suspended at "${name}"`);
  return new AlmanacError("closed", `the handler has ended before "${name}"`, { remedy: skips.end.remedy });
}

function sleepField(duration: Duration): bigint {
  const ms = checkUsage(() => delayMillis(duration));
  if (ms > maxSleep) throw markPermanent(invalid("a sleep or a timeout must not exceed 365 days"));
  return BigInt(ms);
}
