import { shareAcrossCopies } from "../core/copies.js";

/**
 * Ends the attempt of a workflow that waits or restarts. It is not a failure, and only middleware
 * sees it.
 */
export class Suspension extends Error {
  override name = "Suspension";
}
shareAcrossCopies(Suspension, "Suspension");
