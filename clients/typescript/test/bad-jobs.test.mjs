import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { DeadLetters } from "@almanacdb/client/api/deadletters";
import { DeliveryAction, Events } from "@almanacdb/client/api/events";
import { aborted, captureWarnings, clientThrough, collect, deferred, sharedNode, until } from "./support.mjs";

const node = sharedNode();
const limited = { timeout: 50, onError() {} };
const hang = () => new Promise(() => {});
const event = (id) => ({ id, payload: id });
const awaitStanding = (topic, id, want) =>
  until(async () => (await node.client.getEvent(topic, { id })).groups.g === want);

async function prepare(topic, ids, maxAttempts) {
  await node.client.createTopic(topic, { partitions: 1 });
  await node.client.createGroup(topic, "g", { ackDeadline: "1h", backoff: 1, maxAttempts });
  await node.client.publishMany(topic, ids.map(event));
}

/** Receives `count` jobs, and applies the same update to each. */
async function updateAll(topic, count, update) {
  const updates = [];
  while (updates.length < count) {
    // With spare credit, the node would later prefetch one job without the others.
    const max = count - updates.length;
    const { events } = await node.client.call(Events.method.receive, { topic, group: "g", max, waitMs: 1000n });
    updates.push(...events.map(({ id }) => ({ id, ...update })));
  }
  await node.client.call(Events.method.updateDeliveries, { topic, group: "g", updates });
}

async function prepareUnanswered(topic, ids, unanswered) {
  await prepare(topic, ids, 5);
  for (let n = 0; n < unanswered; n++) {
    await updateAll(topic, ids.length, { action: DeliveryAction.EXTEND, durationMs: 1n });
  }
  await updateAll(topic, ids.length, { action: DeliveryAction.RELEASE }); // They now return together.
}

test("the workers of a process run one suspect at a time, beside any other jobs", async (t) => {
  const warnings = captureWarnings(t);
  await prepareUnanswered("first", ["a", "b"], 2);
  await prepareUnanswered("second", ["c"], 2);
  await prepareUnanswered("once", ["d", "e"], 1);
  let updates = 0;
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    const response = await forward();
    if (method === "UpdateDeliveries") updates++;
    return response;
  });
  const finish = deferred();
  const started = [];
  const handler = (job) => {
    started.push({ job, updates });
    return finish.promise;
  };
  try {
    client.work("first", "g", handler, { concurrency: 2 });
    await until(() => started.length > 0);
    assert.ok(started[0].updates > 0, "the suspect started before the other one's snooze was confirmed");
    assert.match(warnings(), /worker.stop\({ timeout }\)/);
    client.workInTransaction("second", "g", handler);
    client.work("once", "g", handler, { concurrency: 2 });
    await until(() => started.length >= 3 && updates >= 4);
    assert.deepEqual(
      started.map(({ job }) => job.unanswered),
      [2, 1, 1],
    );
  } finally {
    finish.resolve();
  }
  await until(() => started.length === 5);
  assert.deepEqual(
    started.map(({ job }) => job.failures),
    [2, 1, 1, 2, 2],
  );
  await client.close();
});

test("a suspect that blocks the event loop leaves no poll open for other suspects", async (t) => {
  await prepareUnanswered("blocking", ["a", "b", "c"], 2);
  await prepare("idle", [], 5);
  let open = 0;
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    if (method !== "ReceiveAny") return forward();
    open++;
    return forward().finally(() => open--);
  });
  client.work("idle", "g", () => {});
  await until(() => open > 0);
  const seen = [];
  const handler = async () => {
    const atStart = open;
    await sleep(50); // This timer fires before the one that ends the pause.
    seen.push(atStart + open);
  };
  client.work("blocking", "g", handler, { concurrency: 5 });
  await until(() => seen.length === 3);
  await client.close();
  assert.deepEqual(seen, [0, 0, 0]);
});

test("a job fails at its time limit, and its transaction does not commit", async () => {
  await prepare("slow", ["slow"], 1);
  const reasons = [];
  const handler = async (job, tx) => {
    await aborted(job.signal);
    reasons.push(job.signal.reason.reason);
    tx.put("late", "x");
  };
  const onError = (error) => reasons.push(error.reason);
  const worker = node.client.workInTransaction("slow", "g", handler, { ...limited, onError });
  await awaitStanding("slow", "slow", "dead").finally(() => worker.stop());
  assert.deepEqual(reasons, ["job_timeout", "job_timeout"]);
  assert.equal(await node.client.get("late"), undefined);
  const select = { topic: "slow", group: "g" };
  const [{ letters }] = await collect(node.client.stream(DeadLetters.method.list, { select }));
  assert.equal(letters[0].error, "the job exceeded its time limit of 50 ms");
});

test("an abandoned handler frees its slot when it ends, and stop does not wait for one", async () => {
  await prepare("hung", ["late"], 1);
  const late = deferred();
  const results = { late: late.promise, hangs: hang() };
  const worker = node.client.work("hung", "g", (job) => results[job.id], { ...limited, concurrency: 2 });
  await awaitStanding("hung", "late", "dead");
  late.resolve();
  for (const [id, want] of Object.entries({ hangs: "dead", healthy: "acked" })) {
    await node.client.publish("hung", id, { id });
    await awaitStanding("hung", id, want);
  }
  await worker.stop();
});

test("a worker ends when all its slots are stuck", async () => {
  await prepare("stuck", ["a"], 1);
  await assert.rejects(node.client.work("stuck", "g", hang, limited).done, { reason: "worker_stuck" });
  await awaitStanding("stuck", "a", "dead");
});

test("a worker rejects an unusable time limit", () => {
  for (const timeout of [0, -1, "soon", "25d"]) {
    assert.throws(() => node.client.work("t", "g", hang, { timeout }), { reason: "invalid_argument" });
  }
});
