import { encodeArgs } from "../core/arguments.js";
import { checkHandler } from "../core/callbacks.js";
import { invalid } from "../core/errors.js";
import { isAsyncIterable, mapList } from "../core/lists.js";
import { checkOptions } from "../core/options.js";
import { checkEnqueue } from "../core/scopes.js";
import type { Stored } from "../core/stored.js";
import { checkText, type Optional } from "../core/values.js";
import {
  checkUnique,
  decodeHeaders,
  type EventHeaders,
  type EventOptions,
  encodeHeaders,
  type Published,
  taskHeader,
  workflowPrefix,
} from "../events/events.js";
import { attemptsHeader, encodeInstructions, expiresHeader, type Instructions } from "../events/instructions.js";
import type { Child } from "../steps/batch.js";
import { withSeed } from "../steps/lineage.js";
import { TransactionRun } from "../transactions/transaction.js";
import type { CallOptions } from "../transport/call.js";
import type { Job } from "../worker/job.js";
import type { ChildList } from "../workflows/calls.js";
import type { Flow } from "../workflows/flow.js";
import { group, newId } from "./format.js";
import { TaskHandle } from "./handle.js";
import { checkTransaction, type InTransaction, publishInDatabase } from "./outbox.js";
// biome-ignore lint/suspicious/noImportCycles: the public types Queue and Task refer to each other
import type { Queue } from "./queue.js";
import type { Definition, TaskHandler } from "./settings.js";
import { SignalDelivery } from "./signal-or-start.js";

export type EnqueueOptions = EncodedOptions & Instructions;

/** The options of an enqueue whose instructions have become headers. */
type EncodedOptions = Omit<EventOptions, "key"> & Optional<{ key: string }> & InTransaction;

/** Rejects arguments that would reach the handler with another type, such as a Date. */
type Sendable<Args extends unknown[]> = { [I in keyof Args]: Args[I] & Stored<Args[I]> };

/** A task with `parse` restores its arguments, so it takes them in their parsed or their stored form. */
export type Parsable<Args extends unknown[]> = { [I in keyof Args]: Args[I] | Stored<Args[I]> };

/** A task whose function can wait, and continues where it has left off. */
export type Workflow<Args extends unknown[] = [], Result = unknown, Input extends unknown[] = Sendable<Args>> = Task<
  Args,
  Result,
  Flow,
  Input
>;

/** A kind of job, with the types of its arguments and of its result. `Input` is what an enqueue takes. */
export class Task<
  Args extends unknown[] = [],
  Result = unknown,
  Context = Job,
  Input extends unknown[] = Sendable<Args>,
> {
  readonly queue: Queue;
  readonly name: string;
  readonly #definition: Definition;
  readonly #transaction: InTransaction;
  readonly #event: Omit<EncodedOptions, keyof InTransaction>;

  /** @internal */
  constructor(queue: Queue, definition: Definition, { tx, database, ...event }: EncodedOptions = {}) {
    this.queue = queue;
    this.name = definition.name;
    this.#definition = definition;
    // `using` rejects a property that is present but undefined.
    this.#transaction = tx || database ? { tx, database } : {};
    // V8 copies an object much faster if the copy gains no property, so `id` is always present.
    this.#event = {
      id: undefined,
      ...event,
      headers: { ...event.headers, [taskHeader]: definition.header },
    };
  }

  /** Sets the handler of a task that was declared without one. */
  implement(handler: TaskHandler<Args, Result, Context>): this {
    checkHandler(handler);
    if (this.#definition.handler) throw invalid(`the task "${this.name}" already has a handler`);
    this.#definition.handler = handler as TaskHandler<unknown[], unknown, unknown>;
    return this;
  }

  /** Returns a copy of the task that enqueues with these options. */
  using(options: EnqueueOptions): Task<Args, Result, Context, Input> {
    checkOptions("using", options);
    const { attempts, expires, ...event } = options;
    // A job that forwards its own headers must not pass on its attempts and its expiry.
    const stated = encodeHeaders(options.headers).filter(
      ({ name }) => name !== attemptsHeader && name !== expiresHeader,
    );
    const headers: EventHeaders = decodeHeaders(stated);
    if (taskHeader in headers) throw invalid(`the header "${taskHeader}" is reserved for the task's name`);
    if (options.id === "") throw invalid("id must not be empty", "omit it to generate one");
    checkText("key", options.key ?? "");
    const merged = {
      ...this.#transaction,
      ...this.#event,
      ...event,
      headers: { ...this.#event.headers, ...headers, ...encodeInstructions({ attempts, expires }) },
    };
    checkTransaction(merged);
    return new Task(this.queue, this.#definition, merged);
  }

  /** Enqueues one job. Only its last arguments may be undefined, because they are stored as JSON. */
  async enqueue(...args: Input): Promise<TaskHandle<Stored<Result>>> {
    const { tx, database } = this.#transaction;
    if (tx || database) return (await this.enqueueMany([args]))[0] as TaskHandle<Stored<Result>>;
    checkEnqueue(this.name);
    const payload = this.#encodeArgs(args);
    const id = this.#nextId();
    const headers = this.#headers();
    const { queue } = this;
    const published = await queue.use(() => queue.client.publish(queue.name, payload, { ...this.#event, id, headers }));
    return this.#handle(id, published);
  }

  /**
   * Enqueues one job for each array of arguments, once it has read the whole list. Outside a transaction,
   * it fails like `publishMany`.
   */
  async enqueueMany(calls: Iterable<Input> | AsyncIterable<Input>): Promise<TaskHandle<Stored<Result>>[]> {
    checkEnqueue(this.name);
    const { queue } = this;
    const { tx, database } = this.#transaction;
    const headers = this.#headers();
    const encode = (args: unknown): Child => this.#encode(args);
    const jobs = isAsyncIterable(calls) ? await Array.fromAsync(calls, encode) : mapList("enqueueMany", calls, encode);
    const events = jobs.map((event) => ({ ...event, id: this.#nextId(), headers }));
    if (events.length > 1 && this.#event.id !== undefined) throw invalid("several jobs cannot share one id");
    let published: Published[] = [];
    if (database) {
      // This must work while the cluster is down. The rows wait until a worker creates the queue.
      await publishInDatabase(database, queue.name, events);
    } else if (tx) {
      for (const { payload, ...options } of events) tx.publish(queue.name, payload, options);
      if (tx instanceof TransactionRun) tx.onFailedCommit.add(queue.noteFailure);
      await queue.create();
    } else {
      published = await queue.use(() => queue.client.publishMany(queue.name, events));
    }
    return events.map(({ id }, i) => this.#handle(id, published[i]));
  }

  /**
   * Sends a signal to the workflow with the ID from `using`. If none is unfinished, it first starts one
   * with `args`. It fails with "workflow_dead" or "workflow_cancelling" if such a workflow has the ID.
   * If the function returns before it has received the signal, the job restarts with `args`.
   */
  async signalOrStart(
    this: Workflow<Args, Result, Input>,
    name: string,
    value: unknown,
    args: Input,
    options: CallOptions = {},
  ): Promise<TaskHandle<Stored<Result>>> {
    checkOptions("signalOrStart", options);
    const id = this.#checkSignalOrStart();
    if (!Array.isArray(args)) throw invalid("signalOrStart needs an array of arguments", "pass [] if there are none");
    checkEnqueue(this.name);
    const delivery = new SignalDelivery(this.queue, { ...this.#event, id }, name, value, options);
    return this.#handle(id, await delivery.run(this.#encodeArgs(args)));
  }

  /** Returns the workflow's ID. */
  #checkSignalOrStart(): string {
    const { id, replace, onlyIf } = this.#event;
    const { tx, database } = this.#transaction;
    if (!this.#isWorkflow) throw invalid("signalOrStart needs a workflow", "declare it with queue.workflow");
    if (id === undefined) throw invalid("signalOrStart needs an id", "call using({ id }) first");
    if (tx || database) {
      throw invalid(
        "signalOrStart cannot be part of a transaction",
        "call it after the commit, without tx or database",
      );
    }
    if (replace) throw invalid("signalOrStart does not support replace", "remove that option");
    // A false guard would skip the new job, and its signal with it.
    if (onlyIf !== undefined) throw invalid("signalOrStart does not support onlyIf", "check in the workflow");
    checkUnique(this.#event);
    return id;
  }

  get #isWorkflow(): boolean {
    return this.#definition.header.startsWith(workflowPrefix);
  }

  /** @internal */
  children(calls: Iterable<unknown>, published: boolean): ChildList {
    if (this.#transaction.tx || this.#transaction.database) throw invalid("runAll uses a transaction of its own");
    const { queue } = this;
    return {
      topic: queue.name,
      group,
      events: mapList("runAll", calls, (args) => this.#encode(args, published)),
      ordered: queue.options.ordered ?? false,
      areWorkflows: this.#isWorkflow,
      prepare: () => queue.create(),
      noteFailure: queue.noteFailure,
    };
  }

  #encode(args: unknown, stored = false): Child {
    if (!Array.isArray(args)) throw invalid("each job needs an array of arguments", "pass [[1], [2]], not [1, 2]");
    return { ...this.#event, payload: stored ? encodeArgs(args, "stored") : this.#encodeArgs(args) };
  }

  /** A task without a handler may run in a program that restores its arguments. */
  #encodeArgs(args: readonly unknown[]): Uint8Array {
    const { handler, options } = this.#definition;
    return encodeArgs(args, { rejectTemporal: handler !== undefined && options.parse === undefined });
  }

  #headers(): EventHeaders {
    const { id, replace, unique, key = "", headers = {} } = this.#event;
    const reusesId = replace || unique !== undefined;
    return id === undefined ? headers : withSeed(headers, key, id, reusesId);
  }

  #nextId(): string {
    checkUnique(this.#event); // A later check would take a generated ID for the caller's.
    if (this.#event.replace && this.#event.id === undefined) throw invalid("replace needs an id");
    return this.#event.id ?? newId();
  }

  #handle(id: string, published: Published | undefined): TaskHandle<Stored<Result>> {
    const duplicate = published && published.outcome === "duplicate";
    const mayLag = Boolean(this.#transaction.database) && this.#event.id !== undefined;
    return new TaskHandle(this.queue.client, this.queue.name, id, this.#event.key, duplicate, mayLag);
  }
}
