export { Almanac, type AlmanacOptions, PublishManyError } from "./almanac.js";
export type { CallOptions } from "./call.js";
export type { Child } from "./children.js";
export { AlmanacError, type Reason, type Refusal, UnknownOutcomeError } from "./errors.js";
export type {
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
} from "./events.js";
export type { TlsOptions } from "./http.js";
export { GiveUp, type Job, Snooze } from "./job.js";
export type { Change, Entry, ReadOptions, ScanOrder, Span, WatchOptions, WriteOptions } from "./keys.js";
export { type FailedStatus, JobError, type JobState, type JobStatus, type SignalOutcome } from "./records.js";
export type { Schedule, ScheduleDefinition } from "./schedules.js";
export type { Stored } from "./stored.js";
export { Suspension } from "./suspension.js";
export type { Database, DatabaseTransaction } from "./tasks/database.js";
export type { TaskHandle } from "./tasks/handle.js";
export type { Queue } from "./tasks/queue.js";
export type { Middleware, ServeOptions, TaskCall } from "./tasks/serve.js";
export type { QueueOptions, TaskHandler, TaskOptions } from "./tasks/settings.js";
export type { EnqueueOptions, Task } from "./tasks/task.js";
export type { GroupOptions, TopicOptions } from "./topics.js";
export type { PendingPublish, Transaction } from "./transaction.js";
export type { Duration, Key, Value } from "./values.js";
export type { Worker, WorkerOptions } from "./worker.js";
