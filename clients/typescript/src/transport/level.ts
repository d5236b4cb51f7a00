import { AlmanacError } from "../core/errors.js";
import { Cluster } from "../gen/almanac/v1/cluster_pb.js";
import { type CallOptions, policyOf } from "./call.js";
import type { Connection } from "./connection.js";

interface Feature {
  readonly name: string;
  readonly level: number;
}

export const jobRecords: Feature = { name: "the steps and results of jobs", level: 6 };
export const noOverlap: Feature = { name: "schedules without overlap", level: 7 };

/** Throws unless the cluster has a feature, whose fields an older node might silently ignore. */
export async function requireFeature(connection: Connection, feature: Feature, options: CallOptions): Promise<void> {
  if (hasFeature(connection, feature)) return;
  const atLeast = feature.level;
  const { level } = await connection.call(Cluster.method.level, { atLeast }, policyOf("read", options));
  connection.session.raiseLevel(level);
  if (level >= atLeast) return;
  const message = `${feature.name} need feature level ${atLeast}, but the cluster has ${level}`;
  const remedy = 'upgrade all nodes, and then run "almanac cluster finalize"';
  throw new AlmanacError("unimplemented", message, { remedy });
}

export function hasFeature(connection: Connection, feature: Feature): boolean {
  return connection.session.level >= feature.level;
}
