import { AsyncResource } from "node:async_hooks";
import { encodeArgs } from "../core/arguments.js";
import { invalid } from "../core/errors.js";
import { captureCaller } from "../core/frames.js";
import { checkNoOptions, checkOptions } from "../core/options.js";
import { encloseFunction, outsideFunction } from "../core/scopes.js";
import { checkName, type Stored } from "../core/stored.js";
import { type Duration, delayMillis, encodeKey, type Optional, type Time, timeField } from "../core/values.js";
import { checkBatch } from "../steps/batch.js";
import { checkNotNested, currentStep, enclose, stepSignal } from "../steps/nesting.js";
import { hashChild } from "../steps/pairing.js";
import { markHandled } from "../steps/rejections.js";
import type { Transaction } from "../transactions/transaction.js";
import { jobTimeout } from "../worker/attempt.js";
import type { Job } from "../worker/job.js";
import { type Call, type ChildList, hasName, type StepCall } from "./calls.js";
import { fatal } from "./errors.js";
import type { Execution } from "./execution.js";
import { encodeRestart } from "./history.js";
import type { HistoryWriter } from "./writer.js";

export type StepOptions = Optional<{
  /** The number of failures after which the step throws a StepError. The default and the maximum are the workflow's. */
  attempts: number;
  /** If false, a cancel and the workflow's end wait for the step. After a cancel, no other call may begin. */
  cancellable: boolean;
  /**
   * The time limit of each attempt, which replaces the workflow's. At the limit, `flow.signal` aborts
   * inside this step. Unless the step returns within 5 s, it has failed with "job_timeout".
   */
  timeout: Duration;
}>;

export interface StepAttempts {
  /** The most that any step of this job gets. */
  readonly ofJob: number;
  /** A step may state this many even if its job has fewer, because an enqueue must not turn code into misuse. */
  readonly ofWorkflow: number;
}

/** A signal that a workflow has received. The type of its value is not checked. */
export interface Signal<Value = unknown, Name extends string = string> {
  readonly name: Name;
  /** Undefined if the signal has none. */
  readonly value: Value;
}

/** A task or a workflow. */
interface ChildTask {
  enqueueMany(calls: never): Promise<{ result(): Promise<unknown> }[]>;
  /** @internal */
  children(calls: Iterable<unknown>, published: boolean): ChildList;
}

type ResultOf<T extends ChildTask> = Awaited<ReturnType<Awaited<ReturnType<T["enqueueMany"]>>[number]["result"]>>;

/**
 * The calls of a workflow. Its function behaves as if it ran once, provided that all effects, clocks
 * and random values are inside steps. Each step, transaction, sleep and `runAll` needs a name of its
 * own. An invalid call makes the job dead, and the function cannot catch that.
 */
export class Flow {
  readonly #job: Job;
  readonly #writer: HistoryWriter;
  readonly #execution: Execution;
  readonly #attempts: StepAttempts;
  readonly #hasParse: boolean;

  /** @internal */
  constructor(job: Job, writer: HistoryWriter, attempts: StepAttempts, hasParse: boolean) {
    this.#job = job;
    this.#writer = writer;
    this.#execution = writer.execution;
    this.#attempts = attempts;
    this.#hasParse = hasParse;
  }

  /** @internal Calls the workflow's function. */
  run(body: (flow: Flow) => unknown): unknown {
    const reject = (misuse: Error): void => {
      if (this.#execution.end) return; // No replay follows, and nothing could report the error.
      this.#execution.fail(fatal(misuse));
      throw markHandled(misuse);
    };
    return encloseFunction({ owner: this, strict: this.#writer.strict, reject }, () => body(this));
  }

  /** The job's ID. It is empty if a cron rule has started the job. */
  get id(): string {
    return this.#job.id;
  }

  /** The job's ordering key. */
  get key(): string {
    return this.#job.key;
  }

  /** When the job was due to start. */
  get due(): Date {
    return this.#job.due;
  }

  /**
   * Aborts when running steps should stop, like `job.signal`. A step with a `timeout` has its own, so
   * begin the step with `const { signal } = flow`. In the callback of a shared limiter, reading this
   * property can make the job dead. A cancel without `force` does not abort it.
   */
  get signal(): AbortSignal {
    const jobSignal = this.#job.signal; // Reading it checks the job's deadline.
    try {
      return stepSignal(this) ?? jobSignal;
    } catch (error) {
      // The reader may be a listener, whose exception would end the process.
      this.#execution.fail(fatal(error));
      return AbortSignal.abort(error);
    }
  }

  header(name: string): string | undefined {
    return this.#job.header(name);
  }

  /**
   * Runs a function at least once, and stores its value as JSON. If it throws, it is retried with the
   * job's backoff and the same idempotency key. Its last failure, or a GiveUp, becomes a StepError.
   */
  step<Value>(
    name: string,
    run: (idempotencyKey: string) => Value,
    options: StepOptions = {},
  ): Promise<Stored<Awaited<Value>>> {
    return this.#begin(() => ({
      kind: "step",
      name: checkName(name),
      site: this.#siteOf(`step ${name}`, this.step),
      run: inCallerContext(enclose(this, name, run)),
      ...this.#settings(name, options),
    }));
  }

  /** A step whose changes through `tx` commit with its value, so they happen exactly once. */
  transaction<Value>(
    name: string,
    run: (tx: Transaction) => Value,
    options: StepOptions = {},
  ): Promise<Stored<Awaited<Value>>> {
    return this.#begin(() => ({
      kind: "transaction",
      name: checkName(name),
      site: this.#siteOf(`transaction ${name}`, this.transaction),
      run: inCallerContext(enclose(this, name, run)),
      ...this.#settings(name, options),
    }));
  }

  /** Waits for any length of time. A workflow that only waits occupies no worker. */
  sleep(name: string, duration: Duration, ...none: never[]): Promise<void> {
    return this.#begin((now) => {
      checkNoOptions("sleep", none[0]);
      return { kind: "sleep", name: checkName(name), until: after(now, duration) };
    });
  }

  /** Also accepts the text that a time becomes when a step returns it. */
  sleepUntil(name: string, time: Time | string, ...none: never[]): Promise<void> {
    return this.#begin((now) => {
      checkNoOptions("sleepUntil", none[0]);
      if (time === undefined) throw invalid("sleepUntil needs a name and a time");
      return { kind: "sleep", name: checkName(name), until: Math.max(Number(timeField(reviveTime(time))), now) };
    });
  }

  /**
   * Returns the oldest unread signal that has one of the names, even if it was sent before this call.
   * It returns undefined after the timeout. Only one call at a time may wait for a name.
   */
  receive<Value = unknown, Name extends string = string>(names: Name | readonly Name[]): Promise<Signal<Value, Name>>;
  receive<Value = unknown, Name extends string = string>(
    names: Name | readonly Name[],
    options: Optional<{ timeout: Duration }>,
  ): Promise<Signal<Value, Name> | undefined>;
  receive(wanted: string | readonly string[], options: Optional<{ timeout: Duration }> = {}): Promise<unknown> {
    return this.#begin((now) => {
      checkOptions("receive", options);
      const names = [...new Set([wanted].flat())]
        .map(checkName)
        .sort((a, b) => Buffer.compare(encodeKey(a), encodeKey(b)));
      if (names.length === 0) throw invalid("receive needs the name of a signal");
      const rival = this.#execution.calls("receive").find((call) => hasName(call, names));
      if (rival) {
        const remedy = "instead of a race, use one receive with all names and a timeout";
        throw invalid(`"${rival.id}" is still open, so no other call can receive its signals`, remedy);
      }
      const until = options.timeout === undefined ? undefined : after(now, options.timeout);
      return { kind: "receive", name: names.join(), names, until };
    });
  }

  /**
   * Enqueues up to 1,000 jobs of a task or a workflow exactly once, one for each array of arguments.
   * It waits for all, and returns the result or the JobError of each, like Promise.allSettled.
   */
  runAll<T extends ChildTask>(
    name: string,
    task: T,
    calls: Extract<Parameters<T["enqueueMany"]>[0], Iterable<unknown>>,
    ...none: never[]
  ): Promise<PromiseSettledResult<ResultOf<T>>[]> {
    return this.#begin(() => {
      checkNoOptions("runAll", none[0]);
      if (typeof task?.children !== "function") throw invalid("runAll takes a name, a task, and then the arguments");
      const list = task.children(calls, this.#execution.hasPublished(`children ${name}`));
      checkBatch(list.events);
      if (this.#blocks(list)) {
        throw invalid(
          `the children "${name}" would wait forever for their parent's ordering key`,
          "give them another key or queue",
        );
      }
      return { kind: "children", name: checkName(name), list, hashes: list.events.map(hashChild), results: [] };
    });
  }

  /**
   * Guards a change to the workflow's calls. It returns false where a job has already passed this
   * place with older code, and otherwise true. In a loop, each iteration gets its own answer.
   */
  changed(name: string): boolean {
    const isChanged = this.#guard(() => {
      checkNotNested(this, checkName(name));
      return this.#execution.changed(name, this.#writer.view.now());
    });
    return isChanged ?? false;
  }

  /**
   * Starts the function again with these arguments and an empty history, once it has returned this
   * call's value: write `return flow.restart(...)`. The job keeps its ID, its unread signals and a
   * pending cancel. The types of the arguments are not checked.
   */
  restart(...args: unknown[]): never {
    return this.#guard(() => {
      checkNotNested(this, "restart");
      const payload = encodeArgs(args, { rejectTemporal: !this.#hasParse });
      return this.#execution.requestRestart(encodeRestart(this.#writer.view.run + 1, payload));
    }) as never;
  }

  /** Sets a value of up to 4 KiB for the handle's `state`. It may also be called inside a step. */
  progress(value: unknown): void {
    if (this.#execution.inPast) return; // A replay must not move the progress back.
    this.#guard(() => outsideFunction(() => this.#job.progress(value)));
  }

  #begin<T>(describe: (now: number) => Call): Promise<T> {
    const result = this.#guard(() => {
      const now = this.#writer.view.now();
      const call = describe(now);
      checkNotNested(this, call.name);
      return this.#execution.begin(call, now) as Promise<T>;
    });
    return result ?? new Promise(() => {});
  }

  /** Turns misuse into the death of the job. It throws only inside a step, for which the attempt waits. */
  #guard<T>(action: () => T): T | undefined {
    try {
      return action();
    } catch (error) {
      if (!this.#execution.end) this.#execution.fail(fatal(error));
      if (currentStep(this)) throw markHandled(error);
      return undefined;
    }
  }

  /** Capturing a stack would slow down every step, and only a stored failure has no frames of its own. */
  #siteOf(call: string, method: (...args: never[]) => unknown): object {
    return this.#execution.failedEarlier.has(call) ? captureCaller(method) : {};
  }

  #settings(name: string, options: StepOptions): Pick<StepCall, "attempts" | "cancellable" | "timeout"> {
    checkOptions("step", options);
    const { ofJob, ofWorkflow } = this.#attempts;
    const { attempts = ofJob, cancellable = true } = options;
    const limit = Math.max(ofJob, ofWorkflow);
    if (!Number.isInteger(attempts) || attempts < 1 || attempts > limit) {
      throw invalid(`the attempts of "${name}" must be an integer from 1 to ${limit}, which is its workflow's limit`);
    }
    return { attempts: Math.min(attempts, ofJob), cancellable, timeout: jobTimeout(options.timeout) };
  }

  /** Reports whether this job holds an ordering key that one of its children needs. */
  #blocks({ topic, ordered, events }: ChildList): boolean {
    if (!ordered || topic !== this.#writer.job.receipt.topic) return false;
    return events.some(({ key }) => key && Buffer.compare(encodeKey(key), this.#job.keyBytes) === 0);
  }
}

/** The attempt starts a step later, and would otherwise replace the values of each AsyncLocalStorage. */
function inCallerContext<Args extends unknown[], Result>(run: (...args: Args) => Result): (...args: Args) => Result {
  const caller = new AsyncResource("AlmanacStep"); // AsyncResource.bind is many times slower.
  return (...args) => caller.runInAsyncScope(run, undefined, ...args);
}

/** Rejects text without an offset, which `Date` would interpret by guessing. */
function reviveTime(time: Time | string): Time {
  if (typeof time !== "string") return time;
  try {
    return Temporal.Instant.from(time);
  } catch {
    throw invalid(`"${time}" is not a time with an offset`, "convert it with new Date(value)");
  }
}

function after(now: number, duration: Duration): number {
  return Math.min(now + delayMillis(duration), Number.MAX_SAFE_INTEGER);
}
