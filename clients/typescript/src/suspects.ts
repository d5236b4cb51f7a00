import { settlesWithin } from "./clock.js";
import { type Delivery, DeliveryAction } from "./gen/almanac/v1/events_pb.js";
import type { Update } from "./updater.js";

// A suspect is a job that may be crashing its workers. The jobs of a crashed process return
// together, so a process runs one suspect at a time. The next crash then counts against no other.

/** It is 2, so that one ordinary crash slows nothing down. */
const suspectThreshold = 2;
/** Keeps an unavailable range from blocking the jobs of other ranges. */
const confirmationTimeout = 5000;
const delayPerAttempt = 200;
const maxDelay = 20_000;

// All workers share this state, because a crash ends all of them.
let slotTaken = false;
const snoozes = new Set<Promise<void>>();

/** The promises of both functions resolve when the worker has reported the job's result. */
interface Actions {
  run(delivery: Delivery, mayStart?: Promise<unknown>): Promise<void>;
  skip(delivery: Delivery, update: Update): Promise<void>;
}

/**
 * Runs the jobs of a poll, except for the suspects that must wait. Await it before the next poll,
 * which could otherwise fetch further suspects just as one starts and crashes.
 */
export async function admit(deliveries: Delivery[], actions: Actions): Promise<void> {
  let chosen: Delivery | undefined;
  for (const delivery of deliveries) {
    if (delivery.unanswered < suspectThreshold) {
      void actions.run(delivery);
    } else if (slotTaken) {
      const snooze = actions.skip(delivery, snoozeFor(delivery));
      snoozes.add(snooze);
      void snooze.finally(() => snoozes.delete(snooze));
    } else {
      slotTaken = true;
      chosen = delivery;
    }
  }
  if (!chosen) return;
  // A crash would lose the snoozes that are in flight.
  const mayStart = settlesWithin(Promise.all(snoozes), confirmationTimeout);
  void actions.run(chosen, mayStart).finally(() => {
    slotTaken = false;
  });
  await mayStart;
}

/** The delay grows, so that a long wait costs few writes. Its jitter separates the jobs. */
function snoozeFor({ attempt }: Delivery): Update {
  const mean = Math.min(attempt * delayPerAttempt, maxDelay);
  return { action: DeliveryAction.SNOOZE, durationMs: BigInt(Math.round(mean * (0.5 + Math.random()))) };
}
