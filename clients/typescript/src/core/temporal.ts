import { inspect } from "node:util";
import { invalid } from "./errors.js";

/** Describes a Temporal type by its tag, so that a program compiles without Temporal's declarations. */
export interface TemporalValue<Name extends string> {
  readonly [Symbol.toStringTag]: `Temporal.${Name}`;
  toString(): string;
  valueOf(): unknown;
}

/** Converts ISO 8601 text, which a Temporal.Duration also becomes when it is stored. Other text is NaN. */
export function isoMillis(text: string): number {
  let duration: Temporal.Duration;
  try {
    duration = Temporal.Duration.from(text);
  } catch {
    return Number.NaN;
  }
  const { years, months, weeks, days } = duration;
  if (years !== 0 || months !== 0) {
    const remedy = "use days, or pass the time start.add(duration), where start is a Temporal.ZonedDateTime";
    throw invalid(`the duration ${text} has no fixed length, because months and years differ`, remedy);
  }
  return duration.with({ weeks: 0, days: 7 * weeks + days }).total("milliseconds");
}

/** Returns a name such as "Instant". Unlike `instanceof`, this also recognizes the values of a polyfill. */
export function temporalType(value: unknown): string | undefined {
  return /^\[object Temporal\.(\w+)]$/.exec(Object.prototype.toString.call(value))?.[1];
}

/** Node's `inspect` omits the contents of a Temporal value. */
export function printTime(value: unknown): string {
  const type = temporalType(value);
  return type ? `the Temporal.${type} ${value}` : inspect(value);
}
