import { AlmanacError } from "../core/errors.js";
import { Cluster } from "../gen/almanac/v1/cluster_pb.js";
import { type CallOptions, policyOf } from "./call.js";
import type { Connection } from "./connection.js";

interface Feature {
  readonly name: string;
  readonly level: number;
}

export const jobRecords: Feature = { name: "the steps and results of jobs", level: 6 };
export const jobSelectors: Feature = { name: "the selectors of jobs", level: 6 };
export const noOverlap: Feature = { name: "schedules without overlap", level: 7 };
export const workflows: Feature = { name: "workflows", level: 7 };
export const restarts: Feature = { name: "restarts of workflows", level: 8 };
export const uniqueEvents: Feature = { name: "events with the option unique", level: 9 };

/** Throws unless the cluster has a feature, whose fields an older node might silently ignore. */
export async function requireFeature(connection: Connection, feature: Feature, options: CallOptions): Promise<void> {
  if (await checkFeature(connection, feature, options)) return;
  const message = `${feature.name} need feature level ${feature.level}, but the cluster has ${connection.session.level}`;
  const remedy = 'upgrade all nodes, and then run "almanac cluster finalize"';
  throw new AlmanacError("unimplemented", message, { remedy });
}

/** Like hasFeature, but it asks the cluster before it returns false, because an upgrade may have ended. */
export async function checkFeature(connection: Connection, feature: Feature, options: CallOptions): Promise<boolean> {
  if (hasFeature(connection, feature)) return true;
  const { level } = await connection.call(Cluster.method.level, { atLeast: feature.level }, policyOf("read", options));
  connection.session.raiseLevel(level);
  return hasFeature(connection, feature);
}

export function hasFeature(connection: Connection, feature: Feature): boolean {
  return connection.session.level >= feature.level;
}
