import { hasReason, invalid } from "../core/errors.js";
import { checkNoOptions, checkOptions } from "../core/options.js";
import { checkName } from "../core/stored.js";
import type { Optional } from "../core/values.js";
import { workflowPrefix } from "../events/events.js";
import { encodeLimits } from "../events/topics.js";
import type { CallOptions } from "../transport/call.js";
import type { Job } from "../worker/job.js";
import type { Flow } from "../workflows/flow.js";
import type { Backend } from "./backend.js";
import { alterPolicy, type QueueLimits, type QueueStats, readStats } from "./control.js";
import { Jobs } from "./jobs.js";
import {
  checkQueueOptions,
  checkTaskOptions,
  type Definition,
  isScheduled,
  type ParsingOptions,
  type QueueOptions,
  type TaskHandler,
  type TaskOptions,
} from "./settings.js";
import { createQueue, syncRules, syncSettings } from "./sync.js";
// biome-ignore lint/suspicious/noImportCycles: the public types Queue and Task refer to each other
import { type Parsable, Task, type Workflow } from "./task.js";

/** A topic with the group "workers", and the tasks and workflows that this program has declared for it. */
export class Queue {
  readonly name: string;
  /** Counts, lists, retries, cancels and deletes the queue's jobs. */
  readonly jobs: Jobs;
  /** @internal */
  readonly client: Backend;
  /** @internal */
  readonly options: QueueOptions;
  /** @internal The tasks and workflows, by their header. */
  readonly tasks = new Map<string, Definition>();
  /** @internal */
  served = false;
  #created: Promise<void> | undefined;

  /** @internal */
  constructor(client: Backend, name: string, options: QueueOptions) {
    checkQueueOptions(options);
    this.client = client;
    this.name = checkName(name);
    this.jobs = new Jobs(client, name);
    this.options = { ...options };
  }

  /** Declares a task whose `parse` restores its arguments, so that `enqueue` also takes values such as a Date. */
  task<Args extends unknown[], Result>(
    name: string,
    handler: TaskHandler<Args, Result>,
    options: ParsingOptions<Args>,
  ): Task<Args, Result, Job, Parsable<Args>>;
  task<Args extends unknown[] = [], Result = unknown>(
    name: string,
    options: ParsingOptions<Args>,
  ): Task<Args, Result, Job, Parsable<Args>>;
  /** Declares a task. Its handler receives the job, and then the arguments of `enqueue`. */
  task<Args extends unknown[], Result>(
    name: string,
    handler: TaskHandler<Args, Result>,
    options?: TaskOptions<Args>,
  ): Task<Args, Result>;
  /** Declares a task without its handler, so that a producer need not import that. */
  task<Args extends unknown[] = [], Result = unknown>(name: string, options?: TaskOptions<Args>): Task<Args, Result>;
  task(name: string, second?: TaskHandler<unknown[], unknown> | TaskOptions, third?: TaskOptions): Task<unknown[]> {
    return this.#declare("task", name, second, third);
  }

  /** Declares a workflow whose `parse` restores its arguments, as that of a task does. */
  workflow<Args extends unknown[], Result>(
    name: string,
    run: (flow: Flow, ...args: Args) => Result | PromiseLike<Result>,
    options: ParsingOptions<Args>,
  ): Workflow<Args, Result, Parsable<Args>>;
  workflow<Args extends unknown[] = [], Result = unknown>(
    name: string,
    options: ParsingOptions<Args>,
  ): Workflow<Args, Result, Parsable<Args>>;
  /**
   * Declares a workflow. Its function receives a Flow, and then the arguments of `enqueue`. The retry
   * options apply to each step, and so does `timeout`, unless the step has its own. A task may have the
   * same name.
   */
  workflow<Args extends unknown[], Result>(
    name: string,
    run: (flow: Flow, ...args: Args) => Result | PromiseLike<Result>,
    options?: TaskOptions<Args>,
  ): Workflow<Args, Result>;
  /** Declares a workflow without its function, so that a producer need not import that. */
  workflow<Args extends unknown[] = [], Result = unknown>(
    name: string,
    options?: TaskOptions<Args>,
  ): Workflow<Args, Result>;
  workflow(
    name: string,
    second?: TaskHandler<unknown[], unknown, Flow> | TaskOptions,
    third?: TaskOptions,
  ): Workflow<unknown[]> {
    return this.#declare("workflow", name, second, third);
  }

  #declare<Context>(
    kind: "task" | "workflow",
    name: string,
    second: TaskHandler<unknown[], unknown, Context> | TaskOptions | undefined,
    third: TaskOptions | undefined,
  ): Task<unknown[], unknown, Context> {
    const hasHandler = typeof second === "function";
    if (!hasHandler && third !== undefined) throw invalid(`a ${kind} takes a name, a handler, and then the options`);
    const options = (hasHandler ? third : second) ?? {};
    checkName(name);
    checkTaskOptions(options);
    if (name.startsWith(workflowPrefix)) throw invalid(`names that start with "${workflowPrefix}" are reserved`);
    const header = kind === "task" ? name : workflowPrefix + name;
    if (this.tasks.has(header)) throw invalid(`the queue "${this.name}" already has a ${kind} "${name}"`);
    const namesake = this.tasks.get(name) ?? this.tasks.get(workflowPrefix + name);
    if (namesake && isScheduled(namesake.options) && isScheduled(options)) {
      throw invalid(`the task and the workflow "${name}" must not both have a rule`, "remove the rule of the task");
    }
    if (this.served && (isScheduled(options) || options.attempts !== undefined)) {
      throw invalid(`the ${kind} "${name}" has settings that a worker applies at its start`, "declare it before serve");
    }
    const definition = { name, header, options: { ...options } };
    const task = new Task<unknown[], unknown, Context>(this, definition);
    if (hasHandler) task.implement(second);
    this.tasks.set(header, definition);
    return task;
  }

  /**
   * Applies the stated settings and cron rules, as a worker does at its start. It warns about the
   * rules of tasks that no longer state one, or deletes them if `prune` is set.
   */
  async sync(options: Optional<{ prune: boolean }> = {}): Promise<void> {
    checkOptions("sync", options);
    await syncSettings(this);
    await syncRules(this, options.prune === true);
  }

  /** Counts the queue's jobs with one cheap request. A queue that does not exist yet has none. */
  async stats(options: CallOptions = {}): Promise<QueueStats> {
    checkOptions("stats", options);
    return readStats(this.client.connection, this.name, options);
  }

  /** Lets no worker take a job until `resume`. Running jobs finish, and enqueues still succeed. */
  async pause(...none: never[]): Promise<void> {
    checkNoOptions("pause", none[0]);
    await this.use(() => alterPolicy(this.client.connection, this.name, { paused: true }));
  }

  async resume(...none: never[]): Promise<void> {
    checkNoOptions("resume", none[0]);
    await this.use(() => alterPolicy(this.client.connection, this.name, { paused: false }));
  }

  /**
   * Changes the stated limits for all workers, and removes those that are 0. A worker whose code states
   * a limit applies that again at its next start.
   */
  async setLimits(limits: QueueLimits): Promise<void> {
    checkOptions("setLimits", limits);
    if (!limits) throw invalid("setLimits needs the limits to change", "write setLimits({ maxInFlight: 20 })");
    const policy = encodeLimits(limits);
    await this.use(() => alterPolicy(this.client.connection, this.name, policy));
  }

  /** @internal Creates the queue at its first use. */
  create(): Promise<void> {
    this.#created ??= createQueue(this).catch((error) => {
      this.#created = undefined;
      throw error;
    });
    return this.#created;
  }

  /** @internal Lets the next use create the queue again if it has been deleted. */
  readonly noteFailure = (error: unknown): void => {
    if (hasReason(error, "not_found")) this.#created = undefined;
  };

  /** @internal Runs an action that needs the queue to exist. It creates a deleted queue again. */
  use<T>(action: () => Promise<T>): Promise<T> {
    return this.#useOnce(action).catch((error) => {
      if (!hasReason(error, "not_found")) throw error;
      return this.#useOnce(action);
    });
  }

  async #useOnce<T>(action: () => Promise<T>): Promise<T> {
    await this.create();
    try {
      return await action();
    } catch (error) {
      this.noteFailure(error);
      throw error;
    }
  }
}
