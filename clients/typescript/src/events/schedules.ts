import type { MessageInitShape } from "@bufbuild/protobuf";
import { AlmanacError, invalid } from "../core/errors.js";
import {
  type Duration,
  durationField,
  encodeValue,
  noBytes,
  type Optional,
  toDate,
  type Value,
} from "../core/values.js";
import type * as api from "../gen/almanac/v1/schedules_pb.js";
import { decodeHeaders, type EventHeaders, encodeHeaders } from "./events.js";

/** When a schedule runs, and what it publishes. Set either `cron` or `every`. */
export type ScheduleDefinition = Optional<{
  /** A cron rule, such as "0 9 * * mon-fri" or "@hourly". */
  cron: string;
  /** The time zone of the rule, such as "Europe/Berlin". The default is UTC. */
  timeZone: string;
  /** Runs at the multiples of this interval since 1970. */
  every: Duration;
  /** Publishes the runs that an outage has delayed by over a minute, instead of skipping them. */
  catchUp: boolean;
  /** If false, a run is skipped while an earlier one is unfinished. The default is true. */
  overlap: boolean;
  payload: Value;
  headers: EventHeaders;
}>;

export interface Schedule {
  readonly name: string;
  readonly paused: boolean;
  /** The time of the next run; undefined if the schedule is paused or has no further run. */
  readonly next: Date | undefined;
  /** The number of runs that were skipped after outages, or to avoid an overlap. */
  readonly skipped: number;
  /** Only `getSchedule` fills in the payload and the headers. */
  readonly definition: ScheduleDefinition & Optional<{ every: number }> & { readonly payload: Uint8Array };
}

export function encodeDefinition(
  definition: ScheduleDefinition,
): MessageInitShape<typeof api.ScheduleDefinitionSchema> {
  const { cron = "", timeZone = "", every, catchUp = false, overlap = true, payload = "", headers } = definition;
  if (typeof overlap !== "boolean") throw invalid("overlap must be true or false");
  const contents = { payload: encodeValue(payload), headers: encodeHeaders(headers) };
  return { cron, timeZone, everyMs: durationField(every) ?? 0n, catchUpAll: catchUp, noOverlap: !overlap, ...contents };
}

export function decodeSchedule(schedule: api.Schedule | undefined): Schedule {
  if (!schedule) throw new AlmanacError("not_found", "another client has deleted the schedule");
  const { name, paused, nextMs, skipped, definition } = schedule;
  return {
    name,
    paused,
    next: nextMs === 0n ? undefined : toDate(nextMs),
    skipped: Number(skipped),
    definition: {
      cron: definition?.cron || undefined,
      timeZone: definition?.timeZone || undefined,
      every: Number(definition?.everyMs) || undefined,
      catchUp: definition?.catchUpAll,
      overlap: !definition?.noOverlap,
      payload: definition?.payload ?? noBytes,
      headers: decodeHeaders(definition?.headers ?? []),
    },
  };
}
