import { now } from "../core/clock.js";
import { AlmanacError, underlyingReason } from "../core/errors.js";
import { countFitting, maxValueBytes } from "../core/stored.js";
import { Snooze } from "../core/verdicts.js";
import { RecordAction, RecordOutcome } from "../gen/almanac/v1/records_pb.js";
import { commitStep } from "../steps/commit.js";
import type { HeldJob } from "../steps/held-job.js";
import { isPermanent } from "../steps/permanent.js";
import type { Transaction } from "../transactions/transaction.js";
import { fatal, historyFull, historyLarge } from "./errors.js";
import type { Execution } from "./execution.js";
import { FailureCounts } from "./failures.js";
import { type Began, type Entry, encodeEntry, entryName, maxEntries } from "./history.js";
import type { RecordView } from "./record.js";

/** Covers `strict`, and the name of the field that a caller of `room` adds. */
const fieldOverhead = 32;
/** The worker warns when a history grows beyond one of these sizes. */
const largeEntries = 800;
const largeBytes = 3 * 1024 * 1024;

/** An entry that is encoded, but not stored yet. */
export interface Draft {
  readonly entry: Entry;
  readonly name: string;
  readonly value: Uint8Array;
}

/**
 * Appends entries to a history, and then applies them to the execution. It adds `began` and
 * `retrying` to each. Its callers make one write at a time.
 */
export class HistoryWriter {
  readonly failures: FailureCounts;
  /** Whether the run's first calls are marked as strict, or will be. */
  readonly strict: boolean;
  /** The stored ends of the snoozes of steps. */
  readonly notBefore: Record<string, number> = {};
  readonly #keyspace: string;
  readonly #otherSteps: number;
  readonly #warn: (warning: Error) => void;
  #length: number;
  #bytes: number;
  #last: Entry | undefined;
  /** Whether the cluster has shown feature level 10, by reporting a write as up to date. */
  #combinesWrites = false;

  constructor(
    readonly job: HeldJob,
    readonly execution: Execution,
    readonly view: RecordView,
    keyspace: string,
    warn: (warning: Error) => void,
  ) {
    const { history } = view;
    this.#warn = warn;
    this.#bytes = view.steps.reduce((sum, { value }) => sum + value.length, 0);
    this.#keyspace = keyspace;
    this.#length = history.length;
    this.#last = history.at(-1);
    const first = history.find(({ began = [] }) => began.length > 0);
    this.strict = !first || first.strict === true;
    this.#otherSteps = view.steps.length - history.length;
    this.failures = new FailureCounts(this.#last, job.failures);
    for (const entry of history) Object.assign(this.notBefore, entry.notBefore);
  }

  get empty(): boolean {
    return this.#length === 0;
  }

  /** The number of steps in the record. */
  get steps(): number {
    return this.#length + this.#otherSteps;
  }

  /** Whether the history lacks a call of the function, or the first failure of a step. */
  get behind(): boolean {
    const { open, unstored } = this.execution;
    const counted = this.#last?.retrying ?? {};
    return unstored.length > 0 || Object.keys(this.failures.retrying(open, {})).some((id) => !(id in counted));
  }

  /** Returns the bytes that an entry with these fields leaves for one more array. */
  room(fields: Entry = {}): number {
    return maxValueBytes - fieldOverhead - this.#draft(fields, []).value.length;
  }

  checkNotFull(): void {
    if (this.#length < maxEntries) return;
    throw this.#giveUp(historyFull(`it has ${maxEntries} entries`));
  }

  async append(fields: Entry): Promise<void> {
    const draft = await this.#prepare(fields);
    await this.write(draft);
    await this.#checkCancelAfter(draft.entry);
    await this.execution.apply(draft.entry, this.view.signals);
  }

  /**
   * Returns the entry with which a suspension can store the new calls. There is none if the cluster is
   * too old, or if that entry could meet a limit or cause a warning.
   */
  draftForSuspension(): Draft | undefined {
    const { unstored } = this.execution;
    if (!this.#combinesWrites || unstored.length === 0) return undefined;
    const draft = this.#draft({}, [...unstored]);
    const bytes = draft.value.length;
    return bytes > maxValueBytes || isLarge(this.#length + 1, this.#bytes + bytes) ? undefined : draft;
  }

  /** Stores `ended` for an execution that has failed, which `append` would refuse. */
  async markEnded(): Promise<void> {
    this.checkNotFull();
    await this.write(this.#draft({ ended: true }, []));
  }

  /** Lets a retry of the dead job run these steps again, and resets the counts of all failures. */
  async forget(calls: string[]): Promise<void> {
    const { retrying = {}, ended } = this.#last ?? {};
    const affectsRetry = Object.keys(retrying).length > 0 || ended;
    if (calls.length > 0 || affectsRetry) await this.write(this.#draft({ forget: calls }, []));
  }

  /** Appends the entry that a transaction's function returns, atomically. It returns a failure. */
  async commit(run: (tx: Transaction) => Promise<Entry>): Promise<{ error: unknown } | undefined> {
    const drafts: Draft[] = []; // After an outage, an earlier run may turn out to have committed.
    const stored = await commitStep(this.job, {
      keyspace: this.#keyspace,
      run: async (tx) => {
        const draft = await this.#prepare(await run(tx));
        drafts.push(draft);
        return draft;
      },
      findStored: () => this.#loadNext(),
    });
    if ("error" in stored) {
      const { error } = stored;
      if (!isPermanent(error)) return stored;
      const entryRefused = error instanceof AlmanacError && error.refused?.index === 0;
      throw this.#giveUp(entryRefused ? historyFull(error.message) : error);
    }
    const entry = this.#accept(drafts, stored);
    await this.#checkCancelAfter(entry);
    await this.execution.apply(entry, this.view.signals);
    return undefined;
  }

  /** A cancel that was acknowledged before a step or a transaction has ended must prevent the next one. */
  #checkCancelAfter({ outcomes = [] }: Entry): Promise<void> | undefined {
    const endsStep = outcomes.some(({ start }) => start !== undefined);
    return endsStep && !this.execution.end ? this.view.checkCancel() : undefined;
  }

  /** Encodes the next entry. If the unstored calls leave no room, it first stores them separately. */
  async #prepare(fields: Entry): Promise<Draft> {
    const { unstored } = this.execution;
    for (;;) {
      this.execution.throwIfFailed();
      this.checkNotFull();
      const draft = this.#draft(fields, [...unstored]);
      if (draft.value.length <= maxValueBytes) return draft;
      if (unstored.length === 0) throw this.#giveUp(tooLarge(draft));
      await this.write(this.#draft({}, unstored.slice(0, countFitting(unstored, this.room()))));
    }
  }

  #draft(fields: Entry, began: Began[]): Draft {
    const strict = began.length > 0 ? true : undefined;
    const entry: Entry = { strict, began, ...fields, retrying: this.failures.retrying(this.execution.open, fields) };
    return { entry, name: entryName(this.#length), value: encodeEntry(entry) };
  }

  /** Stores an entry, without showing it to the function. */
  async write(draft: Draft): Promise<void> {
    const { name, value } = draft;
    const change = { action: RecordAction.STEP, name, value, knownSignals: this.view.signalCount };
    const sentAt = now();
    const outcome = await this.job.write(change).catch((error) => {
      throw underlyingReason(error) === "too_large" ? this.#giveUp(historyFull(error.message)) : error;
    });
    const upToDate = outcome === RecordOutcome.UP_TO_DATE;
    this.#accept([draft], upToDate || outcome === RecordOutcome.DONE ? value : await this.#loadNext());
    if (!upToDate) return;
    this.view.confirm(sentAt);
    this.#combinesWrites = true;
  }

  async #loadNext(): Promise<Uint8Array | undefined> {
    const { steps } = await this.job.load();
    return steps.find(({ name }) => name === entryName(this.#length))?.value;
  }

  /** Continues after the stored entry if it is one of ours. Otherwise, the job must be replayed. */
  #accept(drafts: Draft[], stored: Uint8Array | undefined): Entry {
    const own = drafts.find(({ value }) => stored && Buffer.compare(value, stored) === 0);
    if (!own) throw this.execution.fail(new Snooze(0));
    this.view.voidCancelCheck(); // A cancel may have arrived during the work that the entry stores.
    const wasLarge = isLarge(this.#length, this.#bytes);
    this.#length++;
    this.#bytes += own.value.length;
    if (isLarge(this.#length, this.#bytes) && !wasLarge) this.#warn(historyLarge(this.#length, this.#bytes));
    this.#last = own.entry;
    Object.assign(this.notBefore, own.entry.notBefore);
    this.job.failures = 0;
    this.execution.unstored.splice(0, own.entry.began?.length ?? 0);
    return own.entry;
  }

  #giveUp(cause: unknown): Error {
    return this.execution.fail(fatal(cause));
  }
}

function isLarge(entries: number, bytes: number): boolean {
  return entries > largeEntries || bytes > largeBytes;
}

function tooLarge({ entry, name, value }: Draft): AlmanacError {
  const call = entry.outcomes?.[0]?.call ?? entry.published?.call ?? name;
  const message = `"${call}" needs ${value.length} bytes in the history, but the limit is ${maxValueBytes}`;
  return new AlmanacError("too_large", message, { remedy: "store the data elsewhere, and use a reference to it" });
}
