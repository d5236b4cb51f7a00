import { inspect } from "node:util";
import { decodeArgs } from "../core/arguments.js";
import { checkResult } from "../core/callbacks.js";
import { AlmanacError, invalid } from "../core/errors.js";
import { checkOptions } from "../core/options.js";
import type { Optional } from "../core/values.js";
import { GiveUp, maxRetryDelay } from "../core/verdicts.js";
import { taskHeader, workflowPrefix } from "../events/events.js";
import { statedAttempts } from "../events/instructions.js";
import { backoffRange } from "../events/topics.js";
import { DeliveryAction } from "../gen/almanac/v1/events_pb.js";
import { jobTimeout } from "../worker/attempt.js";
import { snoozeUnsupported } from "../worker/failures.js";
import { type Job, taskName } from "../worker/job.js";
import { checkReturn, type Run, runHandler } from "../worker/runners.js";
import type { Source } from "../worker/source.js";
import type { Update } from "../worker/updater.js";
import type { WorkerOptions } from "../worker/worker.js";
import { runWorkflow } from "../workflows/runner.js";
import type { Backend } from "./backend.js";
import { cronHeader, group, schedulePrefix } from "./format.js";
import type { Queue } from "./queue.js";
import { defaults, isScheduled, type TaskOptions } from "./settings.js";
import { syncRules, syncSettings } from "./sync.js";

/** The share by which a backoff varies in either direction, as a group's own does. */
const maxJitter = 0.2;

export interface TaskCall {
  readonly queue: string;
  /** The name of the task or workflow; empty if the job lacks one. */
  readonly task: string;
  readonly workflow: boolean;
  readonly job: Job;
}

/**
 * Wraps each attempt of a job. `next` also throws Snooze, Suspension and Cancelled, which are no
 * failures. A middleware cannot suppress the error of a workflow, but may throw Snooze or GiveUp instead,
 * or Retry instead of a failure that would be retried.
 */
export type Middleware = <Result>(call: TaskCall, next: () => Promise<Result>) => Promise<Result>;

export type ServeOptions = Omit<WorkerOptions, "results"> &
  Optional<{
    /** The first one is the outermost. */
    middleware: readonly Middleware[];
  }>;

/** A queue with its share of a worker's jobs, which is a positive number. */
export type WeightedQueue = readonly [queue: Queue, weight: number];

/** Runs a handler, which `bind` gives the arguments in a payload. It then needs only its Job or Flow. */
type Attempt = (bind: (payload: Uint8Array) => Promise<(context: unknown) => unknown>) => unknown;

/** Returns what a worker needs to run the tasks of some queues. */
export function taskSources(
  client: Backend,
  keyspace: string,
  entries: readonly (Queue | WeightedQueue)[],
  options: ServeOptions,
): Source<unknown>[] {
  checkOptions("serve", options);
  const { middleware = [] } = options;
  if (!Array.isArray(middleware) || middleware.some((wrap) => typeof wrap !== "function")) {
    throw invalid("middleware must be an array of functions");
  }
  const queues: Queue[] = Array.isArray(entries) ? entries.map((entry) => (isWeighted(entry) ? entry[0] : entry)) : [];
  if (queues.length === 0 || queues.some((queue) => queue?.client !== client)) {
    throw invalid("serve needs an array of this client's queues");
  }
  if (new Set(queues.map(({ name }) => name)).size < queues.length) {
    throw invalid("serve has received a queue twice", "declare each queue once, and share that object");
  }
  const weights = entries.some(isWeighted) ? entries.map(weightOf) : [];
  return queues.map((queue, i) => ({ ...taskSource(queue, keyspace, middleware), weight: weights[i] }));
}

function isWeighted(entry: Queue | WeightedQueue): entry is WeightedQueue {
  return Array.isArray(entry);
}

function weightOf(entry: Queue | WeightedQueue): number {
  const remedy = "give each queue a positive number, as in [[events, 4], [reports, 1]], or list them without weights";
  if (!isWeighted(entry)) throw invalid(`the queue "${entry.name}" has no weight, but others have one`, remedy);
  const [queue, weight] = entry;
  if (Number.isFinite(weight) && weight > 0) return weight;
  throw invalid(`the queue "${queue.name}" cannot have the weight ${inspect(weight, { depth: -1 })}`, remedy);
}

function taskSource(queue: Queue, keyspace: string, middleware: readonly Middleware[]): Source<unknown> {
  const wrap = async (call: TaskCall, run: Run, attempt: () => Promise<unknown>, depth = 0): Promise<unknown> => {
    const outer = middleware[depth];
    if (outer) return outer(call, () => run.notingError(() => wrap(call, run, attempt, depth + 1)));
    if (depth === 0) return attempt();
    // Middleware must not record a success for a job that the worker then fails.
    const result = await attempt();
    checkReturn(run, result);
    return result;
  };
  const optionsOf = (job: Job): TaskOptions => queue.tasks.get(taskName(job))?.options ?? {};
  const jobAttempts = (job: Job): number => statedAttempts(job) ?? attemptsOf(queue, optionsOf(job));
  // Only the group limits the retries of these runs, so that a newer worker that has added their rule gets them.
  const refusedRuns = new WeakSet<Job>();
  return {
    topic: queue.name,
    group,
    runner(job, run) {
      const header = taskName(job);
      const workflow = header.startsWith(workflowPrefix);
      const call = { queue: queue.name, task: workflow ? header.slice(workflowPrefix.length) : header, workflow, job };
      const checked = async (attempt: Attempt): Promise<unknown> => {
        // A run that has stored a step continues, because it may already have had effects.
        if (isUnstatedRun(queue, call) && (await run.loadRecord()).steps.length === 0) {
          refusedRuns.add(job);
          throw unstatedRule(call);
        }
        return invoke(queue, header, job, attempt);
      };
      const around = (attempt: Attempt): Promise<unknown> => wrap(call, run, () => checked(attempt));
      if (workflow) {
        const options = optionsOf(job);
        const shortestBackoff = (failures: number): number => (1 - maxJitter) * meanBackoff(queue, options, failures);
        const attempts = { ofJob: jobAttempts(job), ofWorkflow: attemptsOf(queue, options) };
        const hasParse = options.parse !== undefined;
        return runWorkflow({ job, keyspace, around, attempts, hasParse, shortestBackoff }, run);
      }
      const attempt: Attempt = async (bind) => {
        const body = await bind(job.payload);
        run.lease.snoozeIfExpired(); // Other handlers have run since the worker's own check.
        return body(job);
      };
      return runHandler(job, run, keyspace, () => around(attempt), true);
    },
    allowsSteps: true,
    prepare(stopping) {
      queue.served = true;
      return syncSettings(queue, stopping);
    },
    applyRules: (stopping) => syncRules(queue, false, stopping),
    timeout: (job) => jobTimeout(optionsOf(job).timeout),
    attempts: (job) => (refusedRuns.has(job) ? Infinity : jobAttempts(job)),
    retry: (job, failures) => retry(queue, refusedRuns.has(job) ? {} : optionsOf(job), failures),
  };
}

/** Reports whether a job comes from a cron rule, although the program serves its task without one. */
function isUnstatedRun({ tasks }: Queue, { job, task }: TaskCall): boolean {
  if (job.header(cronHeader) === undefined || !tasks.get(taskName(job))?.handler) return false;
  // A task and a workflow of the same name share one rule.
  return ![task, workflowPrefix + task].some((header) => isScheduled(tasks.get(header)?.options ?? {}));
}

function unstatedRule({ queue, task }: TaskCall): AlmanacError {
  // The remedy is part of the message, because lists of failed jobs show only that.
  const problem = `this worker does not state the cron rule "${schedulePrefix}${task}" of queue "${queue}"`;
  return invalid(`${problem}; if it is obsolete, call sync({ prune: true }) after the deploy`);
}

/** Finds a job's handler, and passes it to `attempt`. */
async function invoke(queue: Queue, task: string, job: Job, attempt: Attempt): Promise<unknown> {
  if (task === "") throw new GiveUp(`the job has no header "${taskHeader}" with the name of its task`);
  const { handler, options = {} } = queue.tasks.get(task) ?? {};
  if (!handler) {
    // During a deploy, a newer worker may know it.
    const cause = new AlmanacError("unknown_task", `this worker has no handler for "${task}" in queue "${queue.name}"`);
    throw snoozeUnsupported(job, cause);
  }
  return attempt(async (payload) => {
    const args = await parseArgs(task, payload, options);
    return (context) => checkResult(handler(context, ...args));
  });
}

async function parseArgs(task: string, payload: Uint8Array, options: TaskOptions): Promise<unknown[]> {
  try {
    let args = decodeArgs(payload);
    if (options.parse) args = await options.parse(args);
    if (!Array.isArray(args)) throw new TypeError("parse must return the array of arguments");
    return args;
  } catch (error) {
    throw new GiveUp(`cannot decode the arguments of "${task}": ${error}`);
  }
}

function attemptsOf(queue: Queue, task: TaskOptions): number {
  return task.attempts ?? queue.options.attempts ?? defaults.attempts;
}

function meanBackoff(queue: Queue, task: TaskOptions, failures: number): number {
  const { backoff, maxBackoff } = backoffRange(task, {
    backoff: queue.options.backoff ?? defaults.backoff,
    maxBackoff: queue.options.maxBackoff ?? defaults.maxBackoff,
  });
  return Math.min(backoff * 2 ** (failures - 1), maxBackoff);
}

function retry(queue: Queue, task: TaskOptions, failures: number): Update {
  if (task.backoff === undefined && task.maxBackoff === undefined) return { action: DeliveryAction.NACK };
  const delay = meanBackoff(queue, task, failures);
  const jitter = 1 + maxJitter * (2 * Math.random() - 1);
  return { action: DeliveryAction.NACK, durationMs: BigInt(Math.min(Math.round(delay * jitter), maxRetryDelay)) };
}
