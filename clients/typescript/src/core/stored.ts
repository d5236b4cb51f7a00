import { AlmanacError, invalid } from "./errors.js";
import { toJson } from "./json.js";
import { checkText, decodeText, noBytes } from "./values.js";

// The names and values in a job's record. Unlike a payload, such a value is always JSON.

/** The type of a value after it has been stored as JSON. For example, a Date becomes a string. */
export type Stored<T> = T extends JsonValue
  ? T
  : T extends { toJSON(): infer Json }
    ? Json
    : T extends ReadonlyMap<unknown, infer Item>
      ? Record<string, Stored<Item>>
      : T extends ReadonlySet<infer Item>
        ? Stored<Item>[]
        : T extends object
          ? { [Name in keyof T]: Stored<T[Name]> }
          : T;

type JsonValue = string | number | boolean | null | JsonValue[] | { [name: string]: JsonValue };

export const maxValueBytes = 256 * 1024;
export const maxNameBytes = 256;

export function checkName(name: string): string {
  const bytes = Buffer.byteLength(checkText("a name", name));
  if (bytes > 0 && bytes <= maxNameBytes) return name;
  throw invalid(`a name must have 1 to ${maxNameBytes} bytes, but has ${bytes}`);
}

/** Encodes undefined as no bytes. `what` names the value in errors. */
export function encodeStored(what: string, value: unknown, maxBytes = maxValueBytes): Uint8Array {
  if (value === undefined) return noBytes;
  return checkSize(what, Buffer.from(toJson(what, value)), maxBytes);
}

/** Encodes what a handler or a step has returned. That is often a Promise.all of calls without results. */
export function encodeReturned(what: string, value: unknown): Uint8Array {
  if (value === undefined) return noBytes;
  return checkSize(what, Buffer.from(toJson(what, value, { allowVoid: true })), maxValueBytes);
}

function checkSize(what: string, bytes: Uint8Array, maxBytes: number): Uint8Array {
  if (bytes.length <= maxBytes) return bytes;
  const remedy = "store the data elsewhere, and use a reference to it";
  throw new AlmanacError("too_large", `${what} has ${bytes.length} bytes, but the limit is ${maxBytes}`, { remedy });
}

export function decodeStored<T>(bytes: Uint8Array | undefined): T {
  if (!bytes?.length) return undefined as T;
  const json = decodeText(bytes);
  const value: T = JSON.parse(json);
  checkIntegers(json);
  return value;
}

export function jsonBytes(value: object): number {
  return Buffer.byteLength(JSON.stringify(value));
}

/** Returns how many of the first items fit into a JSON array of `maxBytes`. The first one always counts. */
export function countFitting(items: readonly object[], maxBytes: number): number {
  let bytes = 1;
  for (const [i, item] of items.entries()) {
    bytes += jsonBytes(item) + 1;
    if (i > 0 && bytes > maxBytes) return i;
  }
  return items.length;
}

const stringOrNumber = /"[^"\\]*(?:\\.[^"\\]*)*"|\d[\d.eE+-]*/g;

/** Other languages send 64-bit IDs as numbers, and a rounded ID would name another object. */
function checkIntegers(json: string): void {
  if (!/\d{16}/.test(json)) return;
  for (const [token] of json.matchAll(stringOrNumber)) {
    if (/^\d+$/.test(token) && String(Number(token)) !== token) {
      throw invalid(`JavaScript would round the integer ${token.slice(0, 40)}`, "send it as a string");
    }
  }
}
