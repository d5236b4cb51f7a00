import { createHash } from "node:crypto";
import { AlmanacError, invalid, underlyingReason } from "../core/errors.js";
import { encodeStored } from "../core/stored.js";
import { noBytes } from "../core/values.js";
import { GiveUp } from "../core/verdicts.js";
import { type JobRecord, type JobStep, RecordAction, RecordOutcome, StepState } from "../gen/almanac/v1/records_pb.js";
import type { Transaction } from "../transactions/transaction.js";
import { commitStep } from "./commit.js";
import type { HeldJob, RecordChange } from "./held-job.js";
import { markPermanent } from "./permanent.js";

/** The result of a call that is not over. */
export class Waiting<V> {
  constructor(
    /** The name of the stored sleep or wait, or a number of milliseconds. */
    readonly until: string | number,
    /** Asks the cluster again. */
    readonly check: () => Promise<V | Waiting<V>>,
  ) {}
}

type Kind = "step" | "sleep" | "wait";

const kinds: Partial<Record<StepState, Kind>> = {
  [StepState.DONE]: "step",
  [StepState.SLEEPING]: "sleep",
  [StepState.SLEPT]: "sleep",
  [StepState.WAITING]: "wait",
  [StepState.SIGNALLED]: "wait",
  [StepState.TIMED_OUT]: "wait",
};

/** The record of a running job. Each operation returns what is stored under its name, or stores it. */
export class StepStore {
  readonly #job: HeldJob;
  readonly #keyspace: string;
  readonly #key: string;
  readonly #loadedAtMs: bigint;
  readonly #steps = new Map<string, JobStep>();
  readonly #signals = new Map<string, Uint8Array>();

  constructor(job: HeldJob, keyspace: string, record: JobRecord) {
    this.#job = job;
    this.#keyspace = keyspace;
    this.#key = record.key;
    this.#loadedAtMs = record.nowMs;
    this.#merge(record);
  }

  idempotencyKey(name: string): string {
    return idempotencyKey(this.#key, name);
  }

  has(name: string): boolean {
    return this.#steps.has(name);
  }

  /** Returns the value of a step that an earlier attempt has stored. */
  stored(name: string): Uint8Array | undefined {
    return this.#find(name, "step")?.value;
  }

  /** Returns the milliseconds between a step and this attempt. */
  age(name: string): number {
    return Number(this.#loadedAtMs - (this.#steps.get(name)?.atMs ?? this.#loadedAtMs));
  }

  async step(name: string, run: (idempotencyKey: string) => unknown): Promise<Uint8Array> {
    const stored = this.stored(name);
    if (stored) return stored;
    const value = encodeStep(name, await run(this.idempotencyKey(name)));
    const outcome = await this.#write({ action: RecordAction.STEP, name, value });
    if (outcome === RecordOutcome.DONE) return value;
    await this.#reload();
    return this.stored(name) ?? missing(name);
  }

  async transaction(name: string, run: (tx: Transaction) => unknown): Promise<Uint8Array> {
    const stored = this.stored(name);
    if (stored) return stored;
    const outcome = await commitStep(this.#job, {
      keyspace: this.#keyspace,
      run: async (tx) => ({ name, value: encodeStep(name, await run(tx)) }),
      findStored: () => this.#reload().then(() => this.stored(name)),
    });
    if ("error" in outcome) throw outcome.error;
    this.#job.failures = 0;
    return outcome;
  }

  async sleep(name: string, durationMs: bigint): Promise<Uint8Array | Waiting<Uint8Array>> {
    if (this.#find(name, "sleep")?.state === StepState.SLEPT) return noBytes;
    const outcome = await this.#write({ action: RecordAction.SLEEP, name, durationMs });
    if (outcome === RecordOutcome.WAITING) return new Waiting(name, () => this.sleep(name, durationMs));
    if (outcome === RecordOutcome.ELAPSED) return noBytes;
    throw otherKind(name, "sleep");
  }

  async wait(name: string, durationMs: bigint | undefined): Promise<Uint8Array | Waiting<Uint8Array>> {
    const state = this.#find(name, "wait")?.state;
    if (state === StepState.TIMED_OUT) return noBytes;
    if (state !== StepState.SIGNALLED) {
      const outcome = await this.#write({ action: RecordAction.WAIT, name, durationMs });
      if (outcome === RecordOutcome.WAITING) return new Waiting(name, () => this.wait(name, durationMs));
      if (outcome === RecordOutcome.ELAPSED) return noBytes;
      if (outcome !== RecordOutcome.SIGNALLED) throw otherKind(name, "wait");
    }
    if (!this.#signals.has(name)) await this.#reload();
    const value = this.#signals.get(name) ?? missing(name);
    return value.length > 0 ? value : Buffer.from("null"); // Only a timeout may yield undefined.
  }

  async #write(change: RecordChange & { name: string }): Promise<RecordOutcome> {
    const isNew = !this.#steps.has(change.name);
    const outcome = await this.#job.write(change).catch((error) => {
      throw underlyingReason(error) === "too_large" ? markPermanent(error) : error;
    });
    if (isNew) this.#job.failures = 0;
    return outcome;
  }

  #find(name: string, kind: Kind): JobStep | undefined {
    const step = this.#steps.get(name);
    if (step && kinds[step.state] !== kind) throw otherKind(name, kind);
    return step;
  }

  async #reload(): Promise<void> {
    this.#merge(await this.#job.load());
  }

  /** Concurrent loads can return in any order, so none may remove a name. */
  #merge({ steps, signals }: JobRecord): void {
    for (const step of steps) this.#steps.set(step.name, step);
    for (const { name, value } of signals) this.#signals.set(name, value);
  }
}

export function idempotencyKey(jobKey: string, name: string): string {
  return `${jobKey}-${createHash("sha256").update(name).digest("hex").slice(0, 16)}`;
}

function otherKind(name: string, kind: Kind): AlmanacError {
  return invalid(`an earlier attempt has stored "${name}", but not as a ${kind}`, `give the ${kind} a new name`);
}

function missing(name: string): never {
  throw new AlmanacError("internal", `the job's record lacks the value of "${name}"`);
}

/** Gives up on an error, because a retry would repeat the step's effects only to fail again. */
function encodeStep(name: string, value: unknown): Uint8Array {
  try {
    return encodeStored(`the value of step "${name}"`, value);
  } catch (cause) {
    throw markPermanent(Object.assign(new GiveUp(`${cause}`), { cause }));
  }
}
