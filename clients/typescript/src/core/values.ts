import { inspect, types } from "node:util";
import { invalid } from "./errors.js";
import { toJson } from "./json.js";
import { isoMillis, printTime, type TemporalValue, temporalType } from "./temporal.js";

/** A key: text, which is stored as UTF-8, or bytes. */
export type Key = string | Uint8Array;

/**
 * A value or a payload. Text and bytes are stored as they are, and everything else as JSON. A Set
 * becomes an array, and a Map with text keys an object. The client rejects a value that JSON would
 * damage, such as NaN, bytes inside an object, or a class with private fields.
 */
export type Value = string | Uint8Array | number | boolean | object | null;

/**
 * Milliseconds, a Temporal.Duration, or text such as "90s", "1.5h", "1d12h" or "PT90S". The units are
 * ms, s, m or min, h, d and w. A day has 24 hours, and months and years are rejected. An option that
 * says how long data is kept also rejects "6m", which may be meant as months.
 */
export type Duration = number | string | TemporalValue<"Duration">;

/** A Date, a Temporal.Instant or a Temporal.ZonedDateTime. */
export type Time = Date | TemporalValue<"Instant" | "ZonedDateTime">;

/** An object of options, each of which may be absent or undefined. */
export type Optional<T> = { readonly [Name in keyof T]?: T[Name] | undefined };

export const noBytes: Uint8Array = new Uint8Array();

/** Encodes a key. Like encodeValue, it copies bytes, so that the caller may reuse its buffer. */
export function encodeKey(key: Key): Uint8Array {
  if (types.isUint8Array(key)) return new Uint8Array(key);
  return Buffer.from(checkText("a key", key));
}

export function encodeValue(value: Value): Uint8Array {
  if (typeof value === "string") return Buffer.from(checkText("a value", value));
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength).slice();
  if (types.isAnyArrayBuffer(value)) return new Uint8Array(value).slice();
  return Buffer.from(toJson("the value", value));
}

/** Rejects unpaired surrogates, because encoding them would give different texts the same bytes. */
export function checkText(what: string, text: string): string {
  if (typeof text === "string" && text.isWellFormed()) return text;
  throw invalid(`${what} must be a well-formed string, but is ${inspect(text, { maxStringLength: 100 })}`);
}

const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Decodes UTF-8, and throws instead of replacing invalid bytes. */
export function decodeText(bytes: Uint8Array): string {
  return utf8.decode(bytes);
}

const units: Record<string, number> = { ms: 1, s: 1e3, m: 60e3, min: 60e3, h: 3600e3, d: 86_400e3, w: 604_800e3 };

export function millis(duration: Duration): number {
  return checkMillis(duration, signedMillis(duration));
}

/** Reports whether a value is a duration that is not negative. */
export function isDuration(value: Duration): boolean {
  const ms = signedMillis(value);
  return ms >= 0 && ms <= Number.MAX_SAFE_INTEGER;
}

/** A delay is often computed from a time that has just passed, so a negative one means now. */
export function delayMillis(delay: Duration): number {
  const ms = signedMillis(delay);
  return checkMillis(delay, Number.isFinite(ms) ? Math.max(ms, 0) : ms);
}

function checkMillis(duration: Duration, ms: number): number {
  if (ms >= 0 && ms <= Number.MAX_SAFE_INTEGER) return Math.ceil(ms);
  const remedy = 'use milliseconds from 0, a Temporal.Duration, or text such as "90s" or "1d12h"';
  throw invalid(`${printTime(duration)} is not a duration`, remedy);
}

/** Returns NaN for anything but a duration. */
function signedMillis(duration: Duration): number {
  if (typeof duration === "number") return duration;
  if (typeof duration !== "string") {
    return temporalType(duration) === "Duration" ? isoMillis(String(duration)) : Number.NaN;
  }
  if (!/^(\d+(\.\d+)?(ms|min|[smhdw]) ?)+$/.test(duration)) return isoMillis(duration);
  let ms = 0;
  for (const [, count, unit = ""] of duration.matchAll(/([\d.]+)([a-z]+)/g)) {
    ms += Math.round(Number(count) * (units[unit] ?? 0));
  }
  return ms;
}

/** Converts a duration for a field of a request. */
export function durationField(duration: Duration | undefined): bigint | undefined {
  return duration === undefined ? undefined : BigInt(millis(duration));
}

/** Is like `durationField`, for a duration after which data is deleted. */
export function retentionField(duration: Duration | undefined): bigint | undefined {
  const field = durationField(duration);
  const [, count, rest = ""] = /^([\d.]+)m ?([\d.]+[dw].*)?$/.exec(String(duration)) ?? [];
  if (!Number(count)) return field;
  // The longest month ensures that the suggestion never deletes data early.
  const days = Math.ceil(31 * Number(count));
  throw invalid(
    `${inspect(duration)} is ambiguous, because m can mean minutes or months`,
    `write "${count}min${rest}" for minutes, or "${days}d${rest}" for months`,
  );
}

/** Converts a time for a field of a request, in which 0 means that no time is set. */
export function timeField(time: Time | undefined): bigint {
  return time === undefined ? 0n : BigInt(Math.max(epochMillis(time), 1));
}

/** Rounds up, so that nothing happens before its time. */
export function epochMillis(time: Time): number {
  const { epochMilliseconds, epochNanoseconds } = Object(time);
  if (typeof epochNanoseconds === "bigint") return epochMilliseconds + (epochNanoseconds % 1_000_000n === 0n ? 0 : 1);
  const ms = Object(time).getTime?.();
  if (Number.isFinite(ms)) return ms;
  const remedy = "use a Date, a Temporal.Instant, or a Temporal.ZonedDateTime such as plain.toZonedDateTime(zone)";
  throw invalid(`${printTime(time)} is not a valid Date or instant`, remedy);
}

export function toDate(ms: bigint | undefined): Date {
  return new Date(Number(ms));
}

/** Returns the name of a value of a generated enum, in lower case. */
export function enumName<Names extends string>(names: Record<number, string>, value: number): Names {
  return (names[value] ?? "unspecified").toLowerCase() as Names;
}
