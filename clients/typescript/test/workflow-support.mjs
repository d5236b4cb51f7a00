import assert from "node:assert/strict";
import { JobAction, JobState, Jobs } from "@almanacdb/client/api/jobs";
import { Records } from "@almanacdb/client/api/records";
import { until } from "./support.mjs";

let queues = 0;

/** Returns a new queue, and what a test of its workflows needs. */
export function fixture(t, client, options) {
  const queue = client.queue(`workflows-${queues++}`, { backoff: 1, maxBackoff: 1, partitions: 1, ...options });
  const log = [];
  const errors = [];
  const serve = (options) => {
    const worker = client.serve([queue], { concurrency: 10, onError: (error) => errors.push(error), ...options });
    t.after(() => void worker.stop());
    return worker;
  };
  const start = (body, options) => {
    const workflow = queue.workflow("w", body, options);
    serve();
    return workflow.enqueue();
  };
  const history = async ({ id }) => {
    const request = { topic: queue.name, group: "workers", event: { messageId: id }, steps: true };
    const { record } = await client.call(Records.method.describe, request);
    return record.steps.map(({ value }) => JSON.parse(Buffer.from(value)));
  };
  const logStep = (flow, name, options) => flow.step(name, () => void log.push(name), options);
  return { queue, log, errors, serve, start, history, logStep };
}

export const awaitStatus = (handle, want) => until(async () => (await handle.state()).status === want);

export async function retryDeadJob(client, handle, message) {
  await assert.rejects(handle.result(), { status: "dead", message });
  const selector = { states: [JobState.DEAD] };
  await client.call(Jobs.method.change, {
    topic: handle.queue,
    group: "workers",
    selector,
    action: JobAction.RETRY,
  });
}

export function raise(error) {
  throw error;
}
