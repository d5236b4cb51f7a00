import { invalid } from "../core/errors.js";
import { checkOptions } from "../core/options.js";
import { type Duration, millis, type Optional, retentionField } from "../core/values.js";
import { maxRetryDelay } from "../core/verdicts.js";
import { encodeInstructions } from "../events/instructions.js";
import type { ScheduleDefinition } from "../events/schedules.js";
import type { GroupOptions, TopicOptions } from "../events/topics.js";
import { jobTimeout } from "../worker/attempt.js";
import type { Job } from "../worker/job.js";
import { checkWeekdays } from "./cron.js";

type Retries = Optional<{
  /** The number of failures after which a job is dead. The default of 36 lasts about a day. */
  attempts: number;
  /** The delay after the first failure. It doubles up to `maxBackoff`, by default from 1 s to 1 h. */
  backoff: Duration;
  maxBackoff: Duration;
}>;

export type QueueOptions = Retries &
  Pick<TopicOptions, "partitions" | "dedupWindow"> &
  Pick<GroupOptions, "ordered" | "ackDeadline" | "maxInFlight" | "rateEvents" | "keyInFlight"> &
  Optional<{
    /** How long finished jobs and their results are kept. The default is 7 days, and 0 is forever. */
    retention: Duration;
    /** How long dead jobs are kept. By default, and with 0, they stay until they are purged. */
    deadRetention: Duration;
  }>;

/** The retries default to those of the queue. With `cron` or `every`, the task runs without arguments. */
export type TaskOptions<Args extends unknown[] = unknown[]> = Retries &
  Pick<ScheduleDefinition, "cron" | "timeZone" | "every" | "catchUp" | "overlap"> &
  Optional<{
    /** The time limit of each attempt. The default is the worker's. */
    timeout: Duration;
    /** The `expires` of each run of the rule. An enqueued job gets its own from `using`. */
    expires: Duration;
    /**
     * Validates the arguments in the worker. If it throws, the job becomes a dead letter. A workflow
     * that has already started is retried instead, so that a deploy can mend it.
     */
    parse: (args: unknown[]) => [...Args] | PromiseLike<[...Args]>;
  }> &
  ([] extends Args ? unknown : { cron?: undefined; every?: undefined });

export type ParsingOptions<Args extends unknown[]> = TaskOptions<Args> & {
  readonly parse: (args: unknown[]) => [...Args] | PromiseLike<[...Args]>;
};

export type TaskHandler<Args extends unknown[], Result, Context = Job> = (
  job: Context,
  ...args: Args
) => Result | PromiseLike<Result>;

/** What a queue knows about one of its tasks or workflows. */
export interface Definition {
  readonly name: string;
  /** The value of the header "task" in its jobs. */
  readonly header: string;
  readonly options: TaskOptions;
  handler?: TaskHandler<unknown[], unknown, unknown>;
}

export const defaults = { attempts: 36, backoff: "1s", maxBackoff: "1h", retention: "7d" };

export function checkQueueOptions(options: QueueOptions): void {
  checkOptions("queue", options);
  checkRetries(options);
  const { retention, deadRetention, dedupWindow, ackDeadline } = options;
  for (const duration of [retention, deadRetention, dedupWindow]) retentionField(duration);
  millis(ackDeadline ?? 0);
}

export function checkTaskOptions(options: TaskOptions): void {
  checkOptions("task", options);
  checkRetries(options);
  jobTimeout(options.timeout);
  encodeInstructions({ expires: options.expires });
  const { cron, every, timeZone, catchUp, overlap, expires, parse } = options;
  if (cron !== undefined && every !== undefined) throw invalid("cron and every must not both be set");
  if (cron !== undefined) checkWeekdays(cron);
  if (!isScheduled(options) && (timeZone ?? catchUp ?? overlap) !== undefined) {
    throw invalid("timeZone, catchUp and overlap need a rule");
  }
  if (!isScheduled(options) && expires !== undefined) {
    throw invalid(
      "the expires of a task applies only to its scheduled runs, and needs a rule",
      "state it on the enqueue, as in task.using({ expires }).enqueue()",
    );
  }
  if (parse !== undefined && typeof parse !== "function") throw invalid("parse must be a function");
}

export function isScheduled({ cron, every }: TaskOptions): boolean {
  return cron !== undefined || every !== undefined;
}

function checkRetries({ attempts = 1, backoff = 1, maxBackoff = backoff }: Retries): void {
  if (!Number.isInteger(attempts) || attempts < 1) throw invalid("attempts must be a positive integer");
  if (millis(backoff) < 1 || millis(backoff) > millis(maxBackoff) || millis(maxBackoff) > maxRetryDelay) {
    throw invalid("backoff must be between 1 ms and maxBackoff, which must not exceed 365 days");
  }
}
