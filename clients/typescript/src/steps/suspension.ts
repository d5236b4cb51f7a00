import { shareAcrossCopies } from "../core/copies.js";

/**
 * Unwinds a handler whose job goes to sleep. It is not a failure. The job sleeps even if the
 * handler catches it. In a workflow, only middleware sees it.
 */
export class Suspension extends Error {
  override name = "Suspension";
}
shareAcrossCopies(Suspension, "Suspension");

/** Reports whether an error is a suspension, or directly wraps nothing else. */
export function isSuspension(error: unknown): boolean {
  if (error instanceof AggregateError) return error.errors.every((inner) => inner instanceof Suspension);
  return error instanceof Suspension || (error instanceof Error && error.cause instanceof Suspension);
}
