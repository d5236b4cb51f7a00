import { now, startTimer, stopTimer } from "./clock.js";
import type { Delivery } from "./gen/almanac/v1/events_pb.js";

/** How long a job waits for a slot before it is released, so that another worker can run it. */
const maxSlotWait = 1000;
/** How long a poll's proof that its queue is empty remains valid. */
const emptyFor = 50;
/** Keeps a queue whose poll hangs from blocking the later queues. */
const probeTimeout = 5000;
/** A node may have cut a response with this many bytes short, although more jobs were ready. */
const largeResponse = 64 * 1024;

interface QueueState {
  /** Until this time, the queue is taken to have no ready job in the cluster. */
  emptyUntil: number;
  /** Each function gives a slot to a job that has arrived. */
  readonly waiting: Set<() => void>;
}

/**
 * Shares a worker's slots among its queues, which it identifies by their rank. A queue polls and
 * starts jobs only while all earlier ones are known to be empty. Idle queues all poll for the same
 * free slots, so a job can arrive when none is left.
 */
export class Pool {
  readonly #queues: QueueState[];
  readonly #onChange: () => void;
  #free: number;

  constructor(slots: number, queues: number, onChange: () => void) {
    this.#free = slots;
    this.#queues = Array.from({ length: queues }, () => ({ emptyUntil: 0, waiting: new Set() }));
    this.#onChange = onChange;
  }

  /** Returns the number of jobs that a queue could start now. */
  available(rank: number): number {
    return this.#queues.slice(0, rank).every(isEmpty) ? this.#free : 0;
  }

  /** Reports whether a queue's poll must return at once, because later queues are waiting for it. */
  mustProbe(rank: number): boolean {
    return rank < this.#queues.length - 1 && !isEmpty(this.#queue(rank));
  }

  /** Learns from a poll for `max` jobs, which resolves once they have asked for slots. */
  async observe(rank: number, max: number, poll: Promise<Delivery[]>): Promise<void> {
    let timer: NodeJS.Timeout | undefined;
    if (this.mustProbe(rank)) timer = startTimer(probeTimeout, () => this.passOver(rank));
    else this.passOver(rank); // The poll returns as soon as the queue has a job.
    try {
      const received = await poll;
      const bytes = received.reduce((sum, { payload }) => sum + payload.length, 0);
      const drained = received.length < max && bytes < largeResponse;
      this.#queue(rank).emptyUntil = drained ? now() + emptyFor : 0;
      this.#assign();
    } finally {
      stopTimer(timer);
    }
  }

  /** Treats a queue as empty until one of its polls returns. */
  passOver(rank: number): void {
    this.#queue(rank).emptyUntil = Infinity;
    this.#assign();
  }

  /** Takes a slot. It resolves to false if none has become available in time. */
  acquire(rank: number): true | Promise<boolean> {
    if (this.available(rank) > 0) {
      this.#free--;
      return true;
    }
    const { waiting } = this.#queue(rank);
    return new Promise((resolve) => {
      const end = (granted = true): void => {
        stopTimer(timer);
        waiting.delete(end);
        resolve(granted);
      };
      const timer = startTimer(maxSlotWait, () => end(false));
      waiting.add(end);
    });
  }

  release(): void {
    this.#free++;
    this.#assign();
  }

  #assign(): void {
    for (const queue of this.#queues) {
      for (const grant of queue.waiting) {
        if (this.#free === 0) break;
        this.#free--;
        grant();
      }
      if (!isEmpty(queue)) break;
    }
    this.#onChange();
  }

  #queue(rank: number): QueueState {
    return this.#queues[rank] as QueueState;
  }
}

function isEmpty(queue: QueueState): boolean {
  return now() < queue.emptyUntil;
}
