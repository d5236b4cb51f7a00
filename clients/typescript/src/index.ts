export { Almanac, type AlmanacOptions, PublishManyError } from "./client.js";
export { AlmanacError, type Reason, type Refusal, UnknownOutcomeError } from "./core/errors.js";
export type { Stored } from "./core/stored.js";
export type { Duration, Key, Time, Value } from "./core/values.js";
export { GiveUp, Retry, Snooze } from "./core/verdicts.js";
export type {
  CancelOptions,
  CancelOutcome,
  EventFilter,
  EventHeaders,
  EventOptions,
  EventRef,
  Handle,
  NewEvent,
  Published,
  PublishOutcome,
  RescheduleOptions,
  RescheduleOutcome,
  Standing,
  StoredEvent,
} from "./events/events.js";
export {
  type Attempt,
  type AttemptOutcome,
  type FailedStatus,
  JobError,
  type JobState,
  type JobStatus,
  type SignalOutcome,
  type WaitReason,
} from "./events/records.js";
export type { Schedule, ScheduleDefinition } from "./events/schedules.js";
export type { GroupOptions, TopicOptions } from "./events/topics.js";
export type { Change, Entry, ReadOptions, ScanOrder, Span, WatchOptions, WriteOptions } from "./keys/keys.js";
export { Suspension } from "./steps/suspension.js";
export type { QueueLimits, QueueStats } from "./tasks/control.js";
export type { Database, DatabaseTransaction } from "./tasks/database.js";
export type { TaskHandle } from "./tasks/handle.js";
export { type JobSelector, type Jobs, type JobsChanged, JobsChangeError, type ListedJob } from "./tasks/jobs.js";
export type { Queue } from "./tasks/queue.js";
export type { Middleware, ServeOptions, TaskCall, WeightedQueue } from "./tasks/serve.js";
export type { QueueOptions, TaskHandler, TaskOptions } from "./tasks/settings.js";
export type { EnqueueOptions, Task, Workflow } from "./tasks/task.js";
export type { PendingPublish, Transaction } from "./transactions/transaction.js";
export type { CallOptions } from "./transport/call.js";
export type { TlsOptions } from "./transport/http.js";
export type { Job } from "./worker/job.js";
export type { Worker, WorkerOptions } from "./worker/worker.js";
export { Cancelled, StepError } from "./workflows/errors.js";
export type { Flow, Signal, StepOptions } from "./workflows/flow.js";
