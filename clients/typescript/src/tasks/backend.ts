import type { Value } from "../core/values.js";
import type {
  CancelOptions,
  CancelOutcome,
  EventFilter,
  EventOptions,
  EventRef,
  NewEvent,
  Published,
} from "../events/events.js";
import type { JobState, SignalOutcome } from "../events/records.js";
import type { Schedule, ScheduleDefinition } from "../events/schedules.js";
import type { CallOptions } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";

/** The part of the client on which tasks are built. The class Almanac documents each method. */
export interface Backend {
  readonly connection: Connection;

  publish(topic: string, payload: Value, options: EventOptions & CallOptions): Promise<Published>;
  publishMany(topic: string, events: NewEvent[]): Promise<Published[]>;
  cancel(topic: string, event: EventRef, options: CancelOptions & CallOptions): Promise<CancelOutcome>;
  listEvents(topic: string, options: EventFilter & CallOptions): AsyncIterable<unknown>;

  getJob<T>(topic: string, group: string, event: EventRef, options?: CallOptions): Promise<JobState<T>>;
  result<T>(topic: string, group: string, event: EventRef, options: CallOptions): Promise<T>;
  sendSignal(
    topic: string,
    event: EventRef,
    name: string,
    value: unknown,
    options: CallOptions,
  ): Promise<SignalOutcome>;

  listSchedules(topic: string, options: CallOptions): AsyncIterable<Schedule>;
  getSchedule(topic: string, name: string, options: CallOptions): Promise<Schedule>;
  putSchedule(topic: string, name: string, options: ScheduleDefinition & CallOptions): Promise<Schedule>;
  deleteSchedule(topic: string, name: string, options: CallOptions): Promise<void>;
}
