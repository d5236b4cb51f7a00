import { randomBytes } from "node:crypto";
import { create } from "@bufbuild/protobuf";
import { now, wallTime } from "../core/clock.js";
import { type RequestId, RequestIdSchema } from "../gen/almanac/v1/request_pb.js";

const counterBits = 20n;

/** Generates the IDs that make retries of writes idempotent. Each contains the cluster's time. */
export class RequestIds {
  #clientId = 0n;
  #number = 0n;
  #report = { clusterTime: 0, monotonicTime: 0, wallTime: 0 };

  /** Records the cluster's time, as a response has reported it. */
  observe(clusterTime: number): void {
    this.#report = { clusterTime, monotonicTime: now(), wallTime: wallTime() };
    // A number must not lie in the cluster's future, so numbering restarts if the time goes back.
    if (this.#clientId === 0n || Number(this.#number >> counterBits) > clusterTime) {
      this.#clientId = randomBytes(8).readBigUInt64BE() | 1n;
      this.#number = 0n;
    }
  }

  /**
   * Whether the last report is recent enough for new IDs. This uses the wall clock, because the
   * monotonic clock may stand still while a laptop or a serverless function is suspended.
   */
  get current(): boolean {
    return wallTime() - this.#report.wallTime < 60_000;
  }

  next(): RequestId {
    const elapsed = (now() - this.#report.monotonicTime) * 0.998; // our clock may run fast
    const lowest = BigInt(Math.floor(this.#report.clusterTime + elapsed)) << counterBits;
    this.#number = lowest > this.#number ? lowest : this.#number + 1n;
    return create(RequestIdSchema, { clientId: this.#clientId, number: this.#number });
  }
}
