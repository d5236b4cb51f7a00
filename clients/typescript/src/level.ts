import type { Connection } from "./connection.js";
import { AlmanacError } from "./errors.js";
import { Cluster } from "./gen/almanac/v1/cluster_pb.js";

const recordsLevel = 6;

/** Throws unless the cluster can store the steps and results of jobs. */
export async function requireRecords(connection: Connection, signal: AbortSignal): Promise<void> {
  if (connection.session.level >= recordsLevel) return;
  const { level } = await connection.call(Cluster.method.level, { atLeast: recordsLevel }, { kind: "read", signal });
  connection.session.raiseLevel(level);
  if (level >= recordsLevel) return;
  const message = `the steps and results of jobs need feature level ${recordsLevel}, but the cluster has ${level}`;
  const remedy = 'upgrade all nodes, and then run "almanac cluster finalize"';
  throw new AlmanacError("unimplemented", message, { remedy });
}
