import { now, settlesWithin } from "../core/clock.js";
import { warnOnce } from "../core/warnings.js";
import { type Delivery, DeliveryAction } from "../gen/almanac/v1/events_pb.js";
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

const postponed =
  "the worker postpones jobs that were running in two workers that died, and runs them one at a time; if deploys " +
  "kill long jobs, call worker.stop({ timeout }) with less than the grace period, and end handlers when job.signal aborts";

// All workers share this state, because a crash ends all of them.
let slotTaken = false;
let pause: Promise<void> | undefined;
let lastSeen = Number.NEGATIVE_INFINITY;
/** A poll counts as open until the cluster has confirmed the snoozes of its suspects. */
const openPolls = new Set<Promise<unknown>>();

/** A job of a poll. The promises of both functions resolve when the worker has reported its result. */
export interface Arrival {
  readonly delivery: Delivery;
  run(mayStart?: Promise<unknown>): Promise<void>;
  skip(update: Update): Promise<void>;
}

/** Returns the end of the current pause, if there is one. No poll may start during a pause. */
export function pollPause(): Promise<void> | undefined {
  return pause;
}

/** Reports whether polls must be short, because a suspect is running or may soon return. */
export function expectsSuspects(): boolean {
  return slotTaken || now() - lastSeen < returnTime;
}

/** Runs the jobs of a poll that has just started, except for the suspects that must wait. */
export async function admit(poll: Promise<Arrival[]>): Promise<void> {
  const dispatched = poll.then(dispatch);
  const confirmed = dispatched.then((snoozes) => Promise.all(snoozes));
  const close = (): boolean => openPolls.delete(confirmed);
  openPolls.add(confirmed);
  confirmed.then(close, close);
  await dispatched;
}

/** Returns the snoozes that it has started. */
function dispatch(arrivals: Arrival[]): Promise<void>[] {
  const snoozes = [];
  for (const { delivery, run, skip } of arrivals) {
    if (delivery.unanswered < suspectThreshold) {
      void run();
      continue;
    }
    lastSeen = now();
    if (slotTaken) {
      warnOnce(postponed);
      snoozes.push(skip(snoozeFor(delivery)));
    } else {
      runSuspect(run);
    }
  }
  return snoozes;
}

function runSuspect(run: Arrival["run"]): void {
  slotTaken = true;
  const mayStart = settlesWithin(Promise.allSettled(openPolls), confirmationTimeout);
  const answered = run(mayStart);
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
