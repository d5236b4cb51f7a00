import { createHash } from "node:crypto";
import { decodeStored } from "../core/stored.js";
import { encodeKey, encodeValue, noBytes } from "../core/values.js";
import { encodeHeaders, type NewEvent, taskHeader } from "../events/events.js";

// A parent builds its list of children again in each attempt, and possibly in another order. The
// hashes in its record tell which stored child each entry is, so their definition must not change.

/** With 48 bits, two of 1,000 children collide in about one of 500 million calls. */
const hashLength = 8;

/** It omits times and the other headers, which may differ between the attempts of a correct parent. */
export function hashChild({ payload, key = "", headers }: NewEvent): string {
  const task = encodeHeaders(headers).find(({ name }) => name === taskHeader)?.value ?? noBytes;
  const hash = createHash("sha256");
  for (const part of [task, encodeKey(key), canonical(encodeValue(payload))]) {
    hash.update(`${part.length}:`).update(part);
  }
  return hash.digest("base64").slice(0, hashLength);
}

/**
 * Returns the index of each hash in a concatenation of stored ones, or undefined if the two lists
 * differ in more than their order. Equal children pair in order.
 */
export function pairChildren(hashes: string[], stored: string): number[] | undefined {
  if (stored.length !== hashes.length * hashLength) return undefined;
  const unpaired = new Map(hashes.map((hash) => [hash, [] as number[]]));
  for (const i of hashes.keys()) {
    unpaired.get(stored.slice(i * hashLength, (i + 1) * hashLength))?.push(i);
  }
  const indexes = hashes.map((hash) => unpaired.get(hash)?.shift());
  return indexes.every((index) => index !== undefined) ? indexes : undefined;
}

function canonical(payload: Uint8Array): Uint8Array {
  try {
    return Buffer.from(JSON.stringify(decodeStored(payload), sortKeys));
  } catch {
    return payload; // It is not JSON, or decoding it would round an integer.
  }
}

function sortKeys(_name: string, value: unknown): unknown {
  if (typeof value !== "object" || value === null || Array.isArray(value)) return value;
  return Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)));
}
