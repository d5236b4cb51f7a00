import { settlesWithin } from "../core/clock.js";
import { AlmanacError, hasReason, invalid } from "../core/errors.js";
import { Snooze } from "../core/verdicts.js";
import { RecordAction } from "../gen/almanac/v1/records_pb.js";
import type { RecordChange } from "../steps/held-job.js";
import { Suspension } from "../steps/suspension.js";
import type { Open } from "./calls.js";
import { ChildRunner } from "./children.js";
import {
  branchSkipped,
  Cancelled,
  cleanupSkipped,
  fatal,
  heldErrors,
  isCancelled,
  notAwaited,
  notStarted,
  rewindCommand,
  StepError,
  signalsUnread,
  stepOvertaken,
} from "./errors.js";
import type { Execution, Restart } from "./execution.js";
import { isInterrupted, type Postponed } from "./failures.js";
import { awaitFunction, storeLateCalls } from "./late.js";
import type { StepLimits } from "./limits.js";
import { StepRunner } from "./steps.js";
import { firstFinished, firstTimer } from "./waits.js";
import type { HistoryWriter } from "./writer.js";

/** How often a running workflow looks for signals and cancels. */
const readInterval = 1000;
/** Keeps a timer that is almost over from causing a series of reads. */
const minReadInterval = 20;
/** How often a cancelled workflow checks whether its children have cleaned up. */
const cleanupCheckInterval = 5000;

/** What an attempt needs from its worker. */
export interface Host {
  readonly stopping: AbortSignal;
  readonly onError: (error: unknown) => void;
  /** Makes the logs and the job's error name the step that has caused an error. */
  noteOrigin(error: unknown, step: string): void;
  /** Makes the worker answer the exceeded time limit with a snooze, even if a step never returns. */
  excuseTimeout(): void;
  readonly limits: StepLimits;
  /** Estimates the shortest delay after which the job would be retried if it failed now. */
  readonly shortestBackoff: () => number;
  /** The number of earlier deliveries whose worker may have died. */
  readonly unanswered: number;
}

/** The end of a function that has succeeded. The node may restart it for a signal that it has not read. */
export interface Success {
  readonly value: unknown;
  readonly finish: NonNullable<RecordChange["finish"]>;
  /** It applies only if the job really ends. */
  readonly warning: Error | undefined;
}

/** How an attempt has ended. With `record`, the error is no failure, and that write ends the delivery. */
export type Verdict = Success | { error: unknown; record?: RecordChange };

/** Advances a replayed workflow until its function has ended, or can only wait. */
export class WorkflowAttempt {
  readonly #host: Host;
  readonly #writer: HistoryWriter;
  readonly #execution: Execution;
  readonly #steps: StepRunner;
  readonly #children: ChildRunner;
  /** An attempt starts each call at most once. */
  readonly #started = new Set<Open>();

  constructor(host: Host, writer: HistoryWriter) {
    this.#host = host;
    this.#writer = writer;
    this.#execution = writer.execution;
    this.#steps = new StepRunner(writer, host.limits, (error, step) => this.#report(error, step));
    this.#children = new ChildRunner(writer);
  }

  async run(): Promise<Verdict> {
    try {
      if (this.#active && !this.#writer.empty) await this.#resume();
      await this.#advance();
      if (this.#active && this.#postponed().length > 0) {
        await this.#writer.view.refresh(); // A cancel must not wait for the backoff.
        if (this.#cancelPending) await this.#advance();
      }
      const verdict = await this.#conclude();
      for (const [call, error] of this.#writer.failures.errors) {
        const reportedByWorker = "error" in verdict && verdict.error === error;
        if (!reportedByWorker) this.#report(error, call.name);
      }
      return verdict;
    } finally {
      await this.#host.limits.join(); // They keep the worker's slot.
    }
  }

  /** Handles what has happened since the previous attempt. */
  async #resume(): Promise<void> {
    await this.#children.check();
    // A retried step must not overtake the waits that have ended during its backoff.
    while (this.#active && !this.#cancelPending) {
      const action = this.#endWait();
      if (!action) return;
      await action;
    }
    // A cancel lets running steps finish, including those whose worker has died.
    if (this.#active && this.#host.unanswered > 0) this.#startSteps(this.#unstarted());
  }

  async #advance(): Promise<void> {
    for (;;) {
      if (this.#hasCallsToStart) await this.#writer.view.checkCancel();
      const action = this.#act();
      if (!action) return;
      await action;
      if (this.#untilRead() <= 0) await this.#read();
    }
  }

  async #conclude(): Promise<Verdict> {
    const { end } = this.#execution;
    const { signal } = this.#writer.job;
    if (this.#steps.timedOut) this.#host.excuseTimeout();
    if (end && "value" in end) return this.#succeed(end.value);
    // The job will be delivered again, so forgetting its failures now would repeat their steps.
    if (signal.aborted) return { error: signal.reason };
    return end ? this.#handleThrow(end.error) : this.#leave();
  }

  /** An attempt that is no longer active only stores the outcomes of its running steps. */
  get #active(): boolean {
    return !this.#execution.end && !this.#writer.job.signal.aborted;
  }

  /** No call starts before the first entry is stored. */
  get #hasCallsToStart(): boolean {
    return this.#active && !this.#writer.empty && this.#unstarted().length > 0;
  }

  get #cancelPending(): boolean {
    const execution = this.#execution;
    if (!this.#writer.view.cancelling || execution.cancelled || execution.open.size === 0) return false;
    return !execution.cleaningUp;
  }

  /** Begins the first action that applies. Like each action, it returns undefined if there is nothing to do. */
  #act(): Promise<void> | undefined {
    this.#execution.throwIfFailed();
    if (!this.#active) return this.#storeOutcomes() ?? this.#awaitChange() ?? this.#catchUp();
    // The first entry marks the workflow as started, so that a cancel lets it clean up.
    if (this.#writer.empty && this.#execution.open.size > 0) return this.#writer.append({});
    const progress = this.#cancelPending
      ? (this.#storeOutcomes() ?? this.#cancel())
      : (this.#startCalls() ?? this.#storeOutcomes() ?? this.#endWait() ?? this.#children.collectEarly());
    return progress ?? this.#awaitChange() ?? this.#catchUp() ?? this.#storeSnoozes();
  }

  /** Starts all open steps, and one of the calls that commit their own entries. */
  #startCalls(): Promise<void> | undefined {
    const calls = this.#unstarted();
    if (calls.length === 0 || this.#host.stopping.aborted) return undefined;
    this.#startSteps(calls);
    const exclusive = calls.find((call) => call.kind !== "step");
    if (!exclusive) return this.#execution.settle(); // Quick steps end meanwhile, and so need no timer.
    // A loop of transactions must not starve the other branches.
    const earlier = exclusive.kind === "transaction" && (this.#storeOutcomes() ?? this.#endWait());
    if (earlier) return earlier;
    this.#started.add(exclusive);
    return exclusive.kind === "children" ? this.#children.publish(exclusive) : this.#steps.transact(exclusive);
  }

  #startSteps(calls: Open[]): void {
    this.#writer.checkNotFull();
    for (const call of calls) {
      if (call.kind !== "step") continue;
      this.#started.add(call);
      this.#steps.start(call);
    }
  }

  #unstarted(): Exclude<Open, { kind: "sleep" | "receive" }>[] {
    const calls = this.#execution.calls("step", "transaction", "children");
    return calls.filter((call) => !this.#started.has(call) && !("published" in call) && !this.#snoozedUntil(call));
  }

  /** Returns the end of a step's stored snooze, unless that is over. */
  #snoozedUntil({ id }: Open): number | undefined {
    const { notBefore, view } = this.#writer;
    const until = notBefore[id] ?? 0;
    return until > view.time ? until : undefined;
  }

  #storeOutcomes(): Promise<void> | undefined {
    return this.#steps.hasOutcomes ? this.#steps.storeOutcomes() : undefined;
  }

  #cancel(): Promise<void> | undefined {
    if (this.#steps.running > 0) return undefined;
    const call = this.#children.nextToCancel();
    if (call) return this.#children.cancel(call);
    if (this.#children.waiting().length > 0) return undefined;
    return this.#writer.append({ outcomes: [{ cancel: true, end: this.#writer.view.now() }] });
  }

  #endWait(): Promise<void> | undefined {
    const wait = firstFinished(this.#execution, this.#writer.view, this.#children);
    if (!wait) return undefined;
    const { call, outcome } = wait;
    return call.kind === "children"
      ? this.#children.collect(call, outcome)
      : this.#writer.append({ outcomes: [outcome] });
  }

  /** Waits for a running step, or for a function that awaits something other than a call. */
  #awaitChange(): Promise<void> | undefined {
    const execution = this.#execution;
    const functionBusy = this.#active && execution.open.size === 0;
    if (functionBusy) {
      this.#writer.view.voidCancelCheck(); // However briefly it waits, it may be cancelling its own job.
      return awaitFunction(this.#writer, this.#host.onError).then(() => execution.settle());
    }
    if (this.#steps.running === 0) return undefined;
    return settlesWithin(execution.nextChange(), this.#untilRead()).then(() => execution.settle());
  }

  #catchUp(): Promise<void> | undefined {
    if (this.#execution.end || !this.#writer.behind || isInterrupted(this.#writer.job)) return undefined;
    const willSuspend = this.#active && this.#postponed().length === 0 && !this.#host.stopping.aborted;
    return willSuspend && this.#writer.draftForSuspension() ? undefined : this.#writer.append({});
  }

  /**
   * Turns a snooze into a timer if another timer or the retry of a failed step may wake the job first.
   * Other snoozes are not stored, because a step that polls would fill the history.
   */
  #storeSnoozes(): Promise<void> | undefined {
    const { failures, view } = this.#writer;
    const postponed = this.#postponed();
    const [first] = postponed;
    if (!first || this.#cancelPending) return undefined;
    const now = view.now();
    // A timer does not shorten a backoff, because it would use up the attempts of the failed step.
    const untilWake = first.error instanceof Snooze ? this.#firstTimer() - now : first.delay;
    const notBefore: Record<string, number> = {};
    for (const { call, error } of postponed) {
      if (!(error instanceof Snooze) || error.delay <= Math.max(untilWake, 0)) continue;
      notBefore[call.id] = now + error.delay;
      failures.withdraw(call);
      this.#started.delete(call);
    }
    return Object.keys(notBefore).length > 0 ? this.#writer.append({ notBefore }) : undefined;
  }

  #postponed(): Postponed[] {
    return this.#writer.failures.postponed(this.#execution.open, this.#host.shortestBackoff);
  }

  /** Includes the stored snoozes of steps. A pending cancel overrides all timers. */
  #firstTimer(): number {
    if (this.#cancelPending) return Infinity;
    const steps = this.#execution.calls("step", "transaction");
    return steps.reduce(
      (first, call) => Math.min(first, this.#snoozedUntil(call) ?? Infinity),
      firstTimer(this.#execution),
    );
  }

  /** Returns the milliseconds until the next read of the record. */
  #untilRead(): number {
    if (!this.#active) return Infinity;
    const { view } = this.#writer;
    const interval = Math.min(Math.max(this.#firstTimer() - view.time, minReadInterval), readInterval);
    return interval - view.age;
  }

  async #read(): Promise<void> {
    try {
      await this.#writer.view.refresh();
      await this.#children.check();
    } catch (error) {
      // After the time limit, the attempt must still store the outcomes of its steps.
      if (!hasReason(error, "job_timeout")) throw error;
    }
  }

  /** Ends the attempt of a function that has not ended. */
  #leave(): Verdict {
    const { view, steps } = this.#writer;
    const [first] = this.#postponed();
    if (first && !this.#cancelPending) {
      this.#host.noteOrigin(first.error, first.call.name);
      return { error: first.error };
    }
    if (this.#host.stopping.aborted) return { error: new Snooze(0) };

    const nextCheck = this.#children.nextCheck(this.#cancelPending ? cleanupCheckInterval : Infinity);
    const until = Math.min(this.#firstTimer(), nextCheck);
    const untilMs = until === Infinity ? 0n : BigInt(until);
    const children = this.#children.awaited();
    const suspension = { steps, signals: view.signals.length, cancelling: view.cancelling, untilMs, children };
    const draft = this.#writer.draftForSuspension();
    void storeLateCalls(this.#writer, draft, this.#host.onError);
    const record = { action: RecordAction.SUSPEND, suspension, name: draft?.name ?? "", value: draft?.value };
    return { error: new Suspension("the workflow is suspended"), record };
  }

  #succeed(value: unknown): Verdict | Promise<Verdict> {
    const { restart } = this.#execution;
    if (restart && value !== restart) return this.#die(invalid("the function must return the value of flow.restart"));
    const fault = this.#cancelFault() ?? this.#execution.findIgnored() ?? this.#findForgotten();
    if (fault) return this.#die(fault);
    const [overtaken] = this.#unstarted();
    if (overtaken) this.#host.onError(stepOvertaken(overtaken.id));
    if (restart) return this.#restart(restart);
    const { run, signalCount } = this.#writer.view;
    const signals = this.#execution.read;
    const unread = signalCount - signals.length;
    return { value, finish: { run, signals }, warning: unread > 0 ? signalsUnread(unread) : undefined };
  }

  /** Returns an error for an open call that will never succeed, and that has not evidently lost a race. */
  #findForgotten(): Error | undefined {
    const execution = this.#execution;
    for (const call of this.#unstarted()) {
      if (execution.endedDirectlyAfter(call) || execution.isForgotten(call)) return notAwaited(call.id);
      if (!execution.raced && !execution.hasStarted(call)) return notStarted(call.id);
    }
    for (const call of execution.calls("step", "transaction")) {
      const error = call.thrown ?? this.#writer.failures.errors.get(call);
      if (error !== undefined && execution.isForgotten(call)) return notAwaited(call.id, error);
    }
    return undefined;
  }

  #restart({ entry, signals }: Restart): Verdict | Promise<Verdict> {
    // The next run would see the cancel again, and could swallow it forever.
    if (this.#execution.cancelled) return this.#acceptCancel(new Cancelled());
    const record = { action: RecordAction.RESTART, value: entry, restart: { steps: this.#writer.steps, signals } };
    return { error: new Suspension("the workflow restarts"), record };
  }

  /** A job whose cleanup may be incomplete must leave a dead letter, so that an operator completes it. */
  #cancelFault(): Error | undefined {
    const { refusal, skippedCleanup } = this.#execution;
    if (refusal) return refusal;
    return skippedCleanup === undefined ? undefined : cleanupSkipped(skippedCleanup);
  }

  #acceptCancel(error: unknown): Verdict | Promise<Verdict> {
    const fault = this.#cancelFault();
    if (fault) return this.#die(fault);
    const [abandoned] = this.#execution.open.keys();
    if (abandoned) return this.#die(branchSkipped(abandoned));
    return { error, record: { action: RecordAction.CANCEL } };
  }

  #handleThrow(error: unknown): Verdict | Promise<Verdict> {
    const { cancelled, failedCleanups, refusal } = this.#execution;
    const failedCleanup = heldErrors(error).find((held) => failedCleanups.has(held));
    if (refusal && !failedCleanup) return this.#die(refusal);
    if (!cancelled || !isCancelled(error)) return this.#die(error);
    // A cancel that is joined with a failed refund must leave a dead letter.
    return failedCleanup ? this.#die(failedCleanup) : this.#acceptCancel(error);
  }

  async #die(error: unknown): Promise<Verdict> {
    await this.#writer.forget([...this.#execution.forgettable]);
    if (error instanceof StepError) this.#host.noteOrigin(error, error.step);
    return { error: fatal(error, this.#rewindAdvice(error)) };
  }

  /** Explains the repair of a job whose plain retry would end with the same error. */
  #rewindAdvice(error: unknown): string | undefined {
    const { forgettable, callWithDeadChild } = this.#execution;
    const failure = heldErrors(error).find((held) => held instanceof StepError);
    if (failure) {
      const calls = [`step ${failure.step}`, `transaction ${failure.step}`];
      if (calls.some((call) => forgettable.has(call))) return undefined;
      const reason = "the failure is permanent, because the workflow has continued after it";
      return `${reason}, so a retry will not repeat the step unless it rewinds: ${rewindCommand(calls[0])}`;
    }
    const hasOwnRemedy = error instanceof AlmanacError && error.reason !== "job_failed" && error.remedy !== "";
    if (!callWithDeadChild || hasOwnRemedy) return undefined;
    const condition = "only if a dead child is the cause, and the workflow has done nothing in its place";
    return `${condition}, retry that child, and then rewind: ${rewindCommand(callWithDeadChild)}`;
  }

  #report(error: unknown, step: string): void {
    if (error instanceof Snooze) return;
    this.#host.noteOrigin(error, step);
    this.#host.onError(error);
  }
}
