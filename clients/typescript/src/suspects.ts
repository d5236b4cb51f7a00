import { now, settlesWithin } from "./clock.js";
import { type Delivery, DeliveryAction } from "./gen/almanac/v1/events_pb.js";
import type { Update } from "./updater.js";

// A suspect is a job that may be crashing its workers. The jobs of a crashed process return
// together, so a process runs one suspect at a time. The next crash then counts against no other.
//
// A suspect may block the event loop before it crashes. The process then cannot snooze what an open
// poll receives, so a suspect starts without open polls, and later polls are short.

/** It is 2, so that one ordinary crash slows nothing down. */
const suspectThreshold = 2;
/** Keeps an unavailable range from blocking the jobs of other ranges. */
const confirmationTimeout = 5000;
/** How long a running suspect holds back all polls. A healthy one must not stop the other jobs. */
const maxPause = 1000;
const delayPerAttempt = 200;
const maxDelay = 20_000;
/** The longest snooze, with its jitter. */
const returnTime = 1.5 * maxDelay;

// All workers share this state, because a crash ends all of them.
let slotTaken = false;
let pause: Promise<void> | undefined;
let lastSeen = Number.NEGATIVE_INFINITY;
/** A poll counts as open until the cluster has confirmed the snoozes of its suspects. */
const openPolls = new Set<Promise<unknown>>();

/** The promises of both functions resolve when the worker has reported the job's result. */
interface Actions {
  run(delivery: Delivery, mayStart?: Promise<unknown>): Promise<void>;
  skip(delivery: Delivery, update: Update): Promise<void>;
}

/** Returns the end of the current pause, if there is one. No poll may start during a pause. */
export function pollPause(): Promise<void> | undefined {
  return pause;
}

/** Reports whether polls must be short, because a suspect is running or may soon return. */
export function expectsSuspects(): boolean {
  return slotTaken || now() - lastSeen < returnTime;
}

/**
 * Runs the jobs of a poll that has just started, except for the suspects that must wait. It returns
 * all deliveries.
 */
export async function admit(poll: Promise<Delivery[]>, actions: Actions): Promise<Delivery[]> {
  const dispatched = poll.then((deliveries) => dispatch(deliveries, actions));
  const confirmed = dispatched.then((snoozes) => Promise.all(snoozes));
  const close = (): boolean => openPolls.delete(confirmed);
  openPolls.add(confirmed);
  confirmed.then(close, close);
  await dispatched;
  return poll;
}

/** Returns the snoozes that it has started. */
function dispatch(deliveries: Delivery[], actions: Actions): Promise<void>[] {
  const snoozes = [];
  for (const delivery of deliveries) {
    if (delivery.unanswered < suspectThreshold) {
      void actions.run(delivery);
      continue;
    }
    lastSeen = now();
    if (slotTaken) snoozes.push(actions.skip(delivery, snoozeFor(delivery)));
    else runSuspect(delivery, actions);
  }
  return snoozes;
}

function runSuspect(delivery: Delivery, actions: Actions): void {
  slotTaken = true;
  const mayStart = settlesWithin(Promise.allSettled(openPolls), confirmationTimeout);
  const answered = actions.run(delivery, mayStart);
  pause = mayStart.then(async () => {
    await settlesWithin(answered, maxPause);
    pause = undefined;
  });
  void Promise.all([answered, pause]).finally(() => {
    slotTaken = false;
  });
}

/** The delay grows, so that a long wait costs few writes. Its jitter separates the jobs. */
function snoozeFor({ attempt }: Delivery): Update {
  const mean = Math.min(attempt * delayPerAttempt, maxDelay);
  return { action: DeliveryAction.SNOOZE, durationMs: BigInt(Math.round(mean * (0.5 + Math.random()))) };
}
