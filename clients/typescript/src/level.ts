import { type CallOptions, policyOf } from "./call.js";
import type { Connection } from "./connection.js";
import { AlmanacError } from "./errors.js";
import { Cluster } from "./gen/almanac/v1/cluster_pb.js";

const levels = { "the steps and results of jobs": 6, "schedules without overlap": 7 };

/** Throws unless the cluster has a feature, whose fields an older node might silently ignore. */
export async function requireFeature(
  connection: Connection,
  feature: keyof typeof levels,
  options: CallOptions,
): Promise<void> {
  const atLeast = levels[feature];
  if (connection.session.level >= atLeast) return;
  const { level } = await connection.call(Cluster.method.level, { atLeast }, policyOf("read", options));
  connection.session.raiseLevel(level);
  if (level >= atLeast) return;
  const message = `${feature} need feature level ${atLeast}, but the cluster has ${level}`;
  const remedy = 'upgrade all nodes, and then run "almanac cluster finalize"';
  throw new AlmanacError("unimplemented", message, { remedy });
}

export function requireRecords(connection: Connection, signal: AbortSignal): Promise<void> {
  return requireFeature(connection, "the steps and results of jobs", { signal });
}
