import { decodeHeaders, encodeHeaders } from "../events/events.js";
import type { Child } from "./batch.js";
import type { HeldJob } from "./held-job.js";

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
      headers: { ...stated, "almanac-parent": address, "almanac-seed": `${callKey}/${hash}/${earlier}` },
    };
  });
}
