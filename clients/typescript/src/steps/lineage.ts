import { decodeHeaders, type EventHeaders, encodeHeaders } from "../events/events.js";
import { stepKeyFor } from "../events/origin.js";
import type { Child } from "./batch.js";
import type { HeldJob } from "./held-job.js";

const seedHeader = "almanac-seed";
const originHeader = "almanac-origin";
/** An event may have 1,024 headers, and the client may add its trace context. */
const maxHeaders = 1023;

/**
 * Adds the headers that name a child's parent, and that seed its idempotency keys. The seed does not
 * depend on the child's ID or place in the list, so it is the same if a restored parent publishes again.
 */
export function withLineage(parent: HeldJob, callKey: string, children: Child[], hashes: string[]): Child[] {
  const { address } = parent;
  const counts = new Map<string, number>();
  return children.map((child, i) => {
    const hash = hashes[i] as string;
    const earlier = counts.get(hash) ?? 0;
    counts.set(hash, earlier + 1);
    const stated = decodeHeaders(encodeHeaders(child.headers));
    return {
      ...child,
      headers: { ...stated, "almanac-parent": address, [seedHeader]: `${callKey}/${hash}/${earlier}` },
    };
  });
}

/**
 * Seeds the idempotency keys of a job that a step enqueues, so that they are the same if the step is
 * repeated after a restore. The ID must be the caller's own: only then are two equal enqueues one
 * job, which may have one key. Successive jobs that reuse an ID must not share their keys, so they
 * get only an origin, which keeps a repeated step from undoing a cancel.
 */
export function withSeed(headers: EventHeaders, orderingKey: string, id: string, reusesId: boolean): EventHeaders {
  const stepKey = stepKeyFor(id);
  const name = reusesId ? originHeader : seedHeader;
  const hasOwn = seedHeader in headers || name in headers;
  if (stepKey === undefined || hasOwn || Object.keys(headers).length >= maxHeaders) return headers;
  return { ...headers, [name]: `${stepKey}/${orderingKey}/${id}` };
}
