import { hasReason } from "../core/errors.js";
import { Snooze } from "../core/verdicts.js";
import { RecordOutcome } from "../gen/almanac/v1/records_pb.js";
import type { HeldJob, RecordChange } from "../steps/held-job.js";
import { fatal } from "./errors.js";

/**
 * Ends a delivery with a restart. The worker ignores the outcomes of its other answers, but a refused
 * restart would leave the job running until its ack deadline. This then throws the answer to give instead.
 */
export async function writeRestart(lease: HeldJob, change: RecordChange): Promise<void> {
  let outcome: RecordOutcome;
  try {
    outcome = await lease.write(change);
  } catch (error) {
    throw hasReason(error, "invalid_argument", "too_large") ? fatal(error) : error;
  }
  if (outcome === RecordOutcome.DUPLICATE) throw new Snooze(0); // The history has changed.
}
