import { hasReason } from "./errors.js";

const maxItems = 1000;
/** By default, nginx rejects a request of more than 1 MiB. */
const maxBytes = 512 * 1024;

/** Reports whether a batch may grow to this size. A single item is always sent. */
export function fitsBatch(items: number, bytes: number): boolean {
  return items === 1 || (items <= maxItems && bytes <= maxBytes);
}

/**
 * Returns the halves in which to send a failed batch again, so that no caller fails because of
 * another. That requires a definite rejection, which one item or the batch's size may have caused.
 */
export function splitRejected<T>(batch: T[], error: unknown): T[][] | undefined {
  if (batch.length < 2 || !hasReason(error, "invalid_argument", "too_large", "permission_denied", "not_found")) return;
  const half = batch.length >> 1;
  return [batch.slice(0, half), batch.slice(half)];
}
