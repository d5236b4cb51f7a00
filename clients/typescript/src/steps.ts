import { AsyncLocalStorage } from "node:async_hooks";
import { onAbort } from "./abort.js";
import { checkResult } from "./callbacks.js";
import { type Children, runAll } from "./children.js";
import { nextTurn, settlesWithin } from "./clock.js";
import { AlmanacError, invalid } from "./errors.js";
import { RecordAction } from "./gen/almanac/v1/records_pb.js";
import { HeldRecord, Waiting } from "./held-record.js";
import type { Lease } from "./lease.js";
import { rejectUnknown } from "./options.js";
import { ProgressWriter } from "./progress.js";
import { markHandled } from "./rejections.js";
import { checkName, decodeStored } from "./stored.js";
import { Suspension } from "./suspension.js";
import type { Transaction } from "./transaction.js";
import type { RecordChange } from "./updater.js";
import { type Duration, delayMillis, millis, type Optional } from "./values.js";

const maxSleep = millis("365d");
const checkInterval = 1000;
/** Limits a suspension that has skipped a step, because the job may be waiting for its effect. */
const skipRetryDelay = 60_000;

/** Why an attempt accepts no further calls. */
type Halt = { kind: "suspension" } | { kind: "end" } | { kind: "failure"; name: string; error: object };

const enclosingStep = new AsyncLocalStorage<{ steps: Steps; name: string; running: boolean }>();

/** Tracks the step-like calls of one attempt, which halts once. */
export class Steps {
  /** Whether a call has failed after the job's signal aborted. */
  interrupted = false;
  readonly #lease: Lease;
  readonly #keyspace: string;
  readonly #onError: (error: unknown) => void;
  readonly #names = new Set<string>();
  readonly #inFlight = new Set<Promise<unknown>>();
  readonly #blocked = new Set<{ until: string | number; wake: () => void }>();
  #record: Promise<HeldRecord> | undefined;
  #progress: ProgressWriter | undefined;
  #halt: Halt | undefined;
  #refused = false;
  #skipped = false;
  #ended = false;

  constructor(lease: Lease, keyspace: string, onError: (error: unknown) => void) {
    this.#lease = lease;
    this.#keyspace = keyspace;
    this.#onError = onError;
  }

  get usesRecord(): boolean {
    return this.#record !== undefined || this.#progress !== undefined;
  }

  step<T>(name: string, run: (idempotencyKey: string) => unknown): Promise<T> {
    this.#reportIfSuspended(name);
    return this.#call(name, (record) => record.step(name, this.#enclose(name, run)), decodeStored<T>);
  }

  transaction<T>(name: string, run: (tx: Transaction) => unknown): Promise<T> {
    this.#reportIfSuspended(name);
    return this.#call(name, (record) => record.transaction(name, this.#enclose(name, run)), decodeStored<T>);
  }

  sleep(name: string, duration: Duration): Promise<void> {
    return this.#call(name, (record) => record.sleep(name, sleepField(duration)), decodeStored<void>);
  }

  waitFor<T>(name: string, options: Optional<{ timeout: Duration }>): Promise<T> {
    const wait = (record: HeldRecord) => {
      rejectUnknown("waitFor", options);
      return record.wait(name, options.timeout === undefined ? undefined : sleepField(options.timeout));
    };
    return this.#call(name, wait, decodeStored<T>);
  }

  runAll<T>(name: string, children: Children): Promise<PromiseSettledResult<T>[]> {
    this.#reportIfSuspended(name);
    const run = (record: HeldRecord) => runAll<T>(this.#lease, record, name, children);
    return this.#call(name, run, (outcomes) => outcomes);
  }

  progress(value: unknown): void {
    if (this.#ended || this.#halt?.kind === "suspension") return;
    this.#progress ??= new ProgressWriter(this.#lease, this.#onError);
    this.#progress.set(value);
  }

  /**
   * Rejects further calls, and waits until those in flight are stored or the job's signal aborts.
   * If the job is suspended, it returns the write that must end the delivery.
   */
  async end(): Promise<RecordChange | undefined> {
    this.#ended = true;
    this.#haltFor({ kind: "end" });
    if (this.#inFlight.size > 0 || this.#progress) {
      await new Promise<unknown>((resolve) => {
        onAbort(this.#lease.abort.signal, () => resolve(undefined));
        void Promise.allSettled([...this.#inFlight, this.#progress?.flush()]).then(resolve);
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

  /** Throws a step's failure if it has kept another call from completing. */
  throwIfRefused(): void {
    if (this.#halt?.kind === "failure" && (this.#refused || this.#blocked.size > 0)) throw this.#halt.error;
  }

  async #call<V, T>(
    name: string,
    run: (record: HeldRecord) => Promise<V | Waiting<V>>,
    decode: (value: V) => T,
  ): Promise<T> {
    if (this.#halt) throw this.#refuse(name, this.#halt);
    try {
      this.#claim(name);
      this.#record ??= this.#lease.load().then((record) => new HeldRecord(this.#lease, this.#keyspace, record));
      const value = await this.#track(this.#record.then(run));
      return decode(value instanceof Waiting ? await this.#block(name, value) : value);
    } catch (thrown) {
      const error = markHandled(thrown);
      this.interrupted ||= this.#lease.abort.signal.aborted;
      this.#haltFor({ kind: "failure", name, error });
      throw error;
    }
  }

  #track<V>(call: Promise<V>): Promise<V> {
    const remove = () => this.#inFlight.delete(call);
    this.#inFlight.add(call);
    call.then(remove, remove);
    return call;
  }

  /** Returns the value of a wait that ends while other calls are in flight, or suspends the job. */
  async #block<V>(name: string, { until, check }: Waiting<V>): Promise<V> {
    const blocked = { until, wake: () => {} };
    const halted = new Promise<void>((resolve) => {
      blocked.wake = resolve;
    });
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
      await Promise.allSettled(this.#inFlight);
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
    if (halt.kind === "failure" && !this.interrupted && !this.#ended) {
      const remedy = "to continue after an error, catch it inside the step's function, and return it as a value";
      this.#reportSkip(`"${name}" has not run, because "${halt.name}" had failed`, remedy);
    }
    return markHandled(haltError(name, halt));
  }

  /** The job may be waiting for the effect of a step that the suspension has kept from running. */
  #reportIfSuspended(name: string): void {
    if (this.#halt?.kind !== "suspension") return;
    void this.#record?.then((record) => {
      if (record.has(name)) return;
      const remedy =
        "in a catch or finally block around a sleep or wait, skip the step if the error is a Suspension; " +
        "in a concurrent branch, move the slow work that precedes it into a step";
      this.#reportSkip(`the step "${name}" has not run, because the job was already suspended`, remedy);
    });
  }

  #reportSkip(message: string, remedy: string): void {
    if (this.#skipped) return;
    this.#skipped = true;
    this.#onError(new AlmanacError("step_skipped", message, { remedy }));
  }

  #claim(name: string): void {
    checkName(name);
    if (this.#lease.abort.signal.aborted) throw this.#lease.abort.signal.reason;
    const outer = enclosingStep.getStore();
    if (outer?.steps === this && outer.running) {
      throw invalid(`"${name}" is inside the step "${outer.name}"`, "move it out of that step's function");
    }
    if (this.#names.has(name)) {
      throw invalid(`the name "${name}" is used twice in one attempt`, "in a loop, add the index to the name");
    }
    this.#names.add(name);
  }

  /** Lets `#claim` detect a call inside a step, because a sleep there would wait for that step. */
  #enclose<A>(name: string, run: (argument: A) => unknown): (argument: A) => Promise<unknown> {
    if (typeof run !== "function") throw invalid(`the step "${name}" needs a function`);
    return async (argument) => {
      const step = { steps: this, name, running: true };
      try {
        return checkResult(await enclosingStep.run(step, run, argument));
      } finally {
        step.running = false;
      }
    };
  }
}

function haltError(name: string, halt: Halt): object {
  if (halt.kind === "failure") return halt.error;
  if (halt.kind === "suspension") return new Suspension(`the job is suspended at "${name}"`);
  return new AlmanacError("closed", `the handler has ended before "${name}"`, { remedy: "await every step" });
}

function sleepField(duration: Duration): bigint {
  const ms = delayMillis(duration);
  if (ms > maxSleep) throw invalid("a sleep or a timeout must not exceed 365 days");
  return BigInt(ms);
}
