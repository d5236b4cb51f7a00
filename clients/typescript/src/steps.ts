import { AsyncLocalStorage } from "node:async_hooks";
import { onAbort } from "./abort.js";
import { checkResult } from "./callbacks.js";
import { type Children, runAll } from "./children.js";
import { nextTurn } from "./clock.js";
import { AlmanacError, invalid } from "./errors.js";
import { RecordAction } from "./gen/almanac/v1/records_pb.js";
import { HeldRecord, Waiting } from "./held-record.js";
import type { Lease } from "./lease.js";
import { ProgressWriter } from "./progress.js";
import { checkName, decodeStored } from "./stored.js";
import { hideUnhandledSuspensions, isSuspension, Suspension } from "./suspension.js";
import type { Transaction } from "./transaction.js";
import type { RecordChange } from "./updater.js";
import { type Duration, delayMillis, millis } from "./values.js";

const maxSleep = millis("365d");

const enclosingStep = new AsyncLocalStorage<{ steps: Steps; name: string; running: boolean }>();

/** Tracks the step-like calls of one attempt, and decides when the job is suspended. */
export class Steps {
  /** Whether a call has failed after the job's signal aborted. */
  interrupted = false;
  readonly #lease: Lease;
  readonly #keyspace: string;
  readonly #onError: (error: unknown) => void;
  readonly #names = new Set<string>();
  readonly #inFlight = new Set<Promise<unknown>>();
  readonly #waiting: Waiting[] = [];
  #record: Promise<HeldRecord> | undefined;
  #progress: ProgressWriter | undefined;
  #callFailed = false;
  #reportedSkip = false;
  #state: "running" | "suspended" | "ended" = "running";

  constructor(lease: Lease, keyspace: string, onError: (error: unknown) => void) {
    this.#lease = lease;
    this.#keyspace = keyspace;
    this.#onError = onError;
  }

  get usesRecord(): boolean {
    return this.#record !== undefined || this.#progress !== undefined;
  }

  step<T>(name: string, run: (idempotencyKey: string) => unknown): Promise<T> {
    this.#reportIfSkipped(name);
    return this.#call(name, (record) => record.step(name, this.#enclose(name, run)), decodeStored<T>);
  }

  transaction<T>(name: string, run: (tx: Transaction) => unknown): Promise<T> {
    this.#reportIfSkipped(name);
    return this.#call(name, (record) => record.transaction(name, this.#enclose(name, run)), decodeStored<T>);
  }

  sleep(name: string, duration: Duration): Promise<void> {
    return this.#call(name, (record) => record.sleep(name, sleepField(duration)), decodeStored<void>);
  }

  waitFor<T>(name: string, timeout: Duration | undefined): Promise<T> {
    const wait = (record: HeldRecord) => record.wait(name, timeout === undefined ? undefined : sleepField(timeout));
    return this.#call(name, wait, decodeStored<T>);
  }

  runAll<T>(name: string, children: Children): Promise<PromiseSettledResult<T>[]> {
    this.#reportIfSkipped(name);
    const run = (record: HeldRecord) => runAll<T>(this.#lease, record, name, children);
    return this.#call(name, run, (outcomes) => outcomes);
  }

  progress(value: unknown): void {
    if (this.#state !== "running") return;
    this.#progress ??= new ProgressWriter(this.#lease, this.#onError);
    this.#progress.set(value);
  }

  /**
   * Rejects further calls, and waits until those in flight are stored or the job's signal aborts.
   * If the job is suspended, it returns the write that must end the delivery. `failure` is what the
   * handler has thrown.
   */
  async end(failure: { error: unknown } | undefined): Promise<RecordChange | undefined> {
    if (this.#state === "running") this.#state = "ended";
    if (this.#inFlight.size > 0 || this.#progress) {
      await new Promise<unknown>((resolve) => {
        onAbort(this.#lease.abort.signal, () => resolve(undefined));
        void Promise.allSettled([...this.#inFlight, this.#progress?.flush()]).then(resolve);
      });
    }
    if (this.#state !== "suspended") return undefined;
    // A wait may have suspended the job while a step's error was still unwinding the handler.
    if (this.#callFailed && failure && !isSuspension(failure.error)) return undefined;
    const conditions = this.#waiting.map(({ until }) => until);
    const awaited = conditions.filter((until) => typeof until === "string");
    const delays = conditions.filter((until) => typeof until === "number");
    const durationMs = delays.length > 0 ? BigInt(Math.min(...delays)) : undefined;
    return { action: RecordAction.SUSPEND, awaited, durationMs };
  }

  #call<V, T>(name: string, run: (record: HeldRecord) => Promise<V | Waiting>, decode: (value: V) => T): Promise<T> {
    const result: Promise<T> = this.#track(name, run).then(decode, (error) => {
      this.#callFailed ||= !(error instanceof Suspension);
      this.interrupted ||= this.#lease.abort.signal.aborted;
      // The handler may not be awaiting this call yet, and Node ends at an unhandled rejection.
      if (error instanceof Suspension || this.interrupted) result.catch(() => {});
      throw error;
    });
    return result;
  }

  async #track<V>(name: string, run: (record: HeldRecord) => Promise<V | Waiting>): Promise<V> {
    this.#claim(name);
    this.#record ??= this.#lease.load().then((record) => new HeldRecord(this.#lease, this.#keyspace, record));
    const call = this.#record.then(run);
    this.#inFlight.add(call);
    try {
      const value = await call;
      if (!(value instanceof Waiting)) return value;
      this.#waiting.push(value);
    } finally {
      this.#inFlight.delete(call);
    }
    // A concurrent branch of the handler gets a turn in which to start its next step.
    do {
      await Promise.allSettled(this.#inFlight);
      await nextTurn();
    } while (this.#inFlight.size > 0);
    if (this.#state === "running") this.#state = "suspended";
    hideUnhandledSuspensions();
    throw new Suspension(`the job is suspended at "${name}"`);
  }

  /** The job may be waiting for the effect of a step that the suspension has kept from running. */
  #reportIfSkipped(name: string): void {
    if (this.#state !== "suspended") return;
    void this.#record?.then((record) => {
      if (record.has(name) || this.#reportedSkip) return;
      this.#reportedSkip = true;
      const message = `the step "${name}" has not run, because the job was already suspended`;
      const remedy = "run it before the sleep or wait, or move the slow work that precedes it into a step";
      this.#onError(new AlmanacError("step_skipped", message, { remedy }));
    });
  }

  #claim(name: string): void {
    checkName(name);
    if (this.#state === "suspended") {
      hideUnhandledSuspensions();
      throw new Suspension(`the job is suspended before "${name}"`);
    }
    if (this.#state === "ended") {
      throw new AlmanacError("closed", `the handler has ended before "${name}"`, { remedy: "await every step" });
    }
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

function sleepField(duration: Duration): bigint {
  const ms = delayMillis(duration);
  if (ms > maxSleep) throw invalid("a sleep or a timeout must not exceed 365 days");
  return BigInt(ms);
}
