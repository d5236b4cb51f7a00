import { createHash } from "node:crypto";
import { AlmanacError, underlyingReason } from "../core/errors.js";
import type { StepContext } from "../core/scopes.js";
import { encodeReturned } from "../core/stored.js";
import { GiveUp } from "../core/verdicts.js";
import { type JobRecord, RecordAction, RecordOutcome } from "../gen/almanac/v1/records_pb.js";
import type { Transaction } from "../transactions/transaction.js";
import { commitStep } from "./commit.js";
import type { HeldJob } from "./held-job.js";
import { markPermanent } from "./permanent.js";

/** The record of a running job. Each operation returns what is stored under its name, or stores it. */
export class StepStore {
  /** Whether each operation so far has found its value. */
  onlyReplayed = true;
  readonly #job: HeldJob;
  readonly #keyspace: string;
  readonly #key: string;
  readonly #values = new Map<string, Uint8Array>();

  constructor(job: HeldJob, keyspace: string, record: JobRecord) {
    this.#job = job;
    this.#keyspace = keyspace;
    this.#key = record.key;
    this.#merge(record);
  }

  async step(name: string, run: (idempotencyKey: string, context: StepContext) => unknown): Promise<Uint8Array> {
    const stored = this.#values.get(name);
    if (stored) return stored;
    this.onlyReplayed = false;
    const context = this.#context(name);
    const value = encodeStep(name, await run(context.idempotencyKey, context));
    const outcome = await this.#write(name, value);
    if (outcome === RecordOutcome.DONE) return value;
    await this.#reload();
    return this.#values.get(name) ?? missing(name);
  }

  async transaction(name: string, run: (tx: Transaction, context: StepContext) => unknown): Promise<Uint8Array> {
    const stored = this.#values.get(name);
    if (stored) return stored;
    this.onlyReplayed = false;
    const outcome = await commitStep(this.#job, {
      keyspace: this.#keyspace,
      run: async (tx) => ({ name, value: encodeStep(name, await run(tx, this.#context(name))) }),
      findStored: () => this.#reload().then(() => this.#values.get(name)),
    });
    if ("error" in outcome) throw outcome.error;
    this.#job.failures = 0;
    return outcome;
  }

  #context(name: string): StepContext {
    return { idempotencyKey: idempotencyKey(this.#key, name), signal: undefined };
  }

  async #write(name: string, value: Uint8Array): Promise<RecordOutcome> {
    const isNew = !this.#values.has(name);
    const outcome = await this.#job.write({ action: RecordAction.STEP, name, value }).catch((error) => {
      throw underlyingReason(error) === "too_large" ? markPermanent(error) : error;
    });
    if (isNew) this.#job.failures = 0;
    return outcome;
  }

  async #reload(): Promise<void> {
    this.#merge(await this.#job.load());
  }

  /** Concurrent loads can return in any order, so none may remove a name. */
  #merge({ steps }: JobRecord): void {
    for (const { name, value } of steps) this.#values.set(name, value);
  }
}

export function idempotencyKey(jobKey: string, name: string): string {
  return `${jobKey}-${createHash("sha256").update(name).digest("hex").slice(0, 16)}`;
}

function missing(name: string): never {
  throw new AlmanacError("internal", `the job's record lacks the value of "${name}"`);
}

/** Gives up on an error, because a retry would repeat the step's effects only to fail again. */
function encodeStep(name: string, value: unknown): Uint8Array {
  try {
    return encodeReturned(`the value of step "${name}"`, value);
  } catch (cause) {
    throw markPermanent(Object.assign(new GiveUp(`${cause}`), { cause }));
  }
}
