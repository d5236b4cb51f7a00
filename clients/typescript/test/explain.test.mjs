import assert from "node:assert/strict";
import { hostname } from "node:os";
import { test } from "node:test";
import { GiveUp, Retry } from "@almanacdb/client";
import { aborted, collect, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();

const awaitReason = (handle, want) => until(async () => (await handle.state()).waitsFor === want);

test("a job's state has its attempts, and says why it waits", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const run = (job) => (job.failures < 2 ? raise(new Retry("1h", { cause: `failure ${job.failures}` })) : "done");
  const handle = await queue.task("t", run).using({ delay: "1h" }).enqueue();
  const { attempts: none, waitsFor } = await handle.state();
  assert.deepEqual([none, waitsFor], [[], "due_time"]);
  await node.advance("1h");
  await awaitReason(handle, "no_worker");
  await queue.pause();
  await awaitReason(handle, "pause");
  await queue.resume();
  serve();
  await awaitReason(handle, "backoff");
  await node.advanceJob(handle);
  await node.advanceJob(handle);
  await handle.result();

  const state = await handle.state();
  const worker = `${hostname()}:${process.pid}`;
  assert.equal(state.waitsFor, undefined);
  assert.deepEqual(
    state.attempts.map(({ worker, outcome, error }) => [worker, outcome, error]),
    [
      [worker, "failed", "failure 0"],
      [worker, "failed", "failure 1"],
      [worker, "succeeded", ""],
    ],
  );
  const times = state.attempts.flatMap(({ started, ended }) => [started.getTime(), ended.getTime()]);
  assert.deepEqual(
    times,
    times.toSorted((a, b) => a - b),
  );
});

test("stats counts the jobs by state, and creates nothing", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const zero = { pending: 0, ready: 0, running: 0, delayed: 0, dead: 0, oldestReady: 0 };
  const unlimited = { paused: false, maxInFlight: 0, rateEvents: 0, keyInFlight: 0 };
  assert.deepEqual(await queue.stats(), { ...zero, ...unlimited });
  await assert.rejects(collect(node.client.listEvents(queue.name)), { reason: "not_found" });

  const handlers = {
    running: (job) => aborted(job.signal),
    backoff: () => raise(new Retry("1d")),
    dead: () => raise(new GiveUp()),
  };
  const task = queue.task("t", (job, status) => handlers[status](job));
  const worker = serve();
  for (const status of Object.keys(handlers)) await awaitStatus(await task.enqueue(status), status);
  await Promise.all([queue.pause(), queue.setLimits({ maxInFlight: 3, rateEvents: 0.5, keyInFlight: 2 })]);
  await task.using({ delay: "1d" }).enqueueMany([[], [], []]);
  await task.using({ delay: "5s" }).enqueueMany([[], []]);
  await node.advance("10s");
  await until(async () => (await queue.stats()).ready === 2);
  const { oldestReady, ...stats } = await queue.stats();
  const limits = { paused: true, maxInFlight: 3, rateEvents: 0.5, keyInFlight: 2 };
  assert.deepEqual(stats, { pending: 3, ready: 2, running: 1, delayed: 1, dead: 1, ...limits });
  assert.ok(oldestReady >= 5000, `${oldestReady}`);
  await worker.stop({ timeout: 0 });
});

test("a job may have more attempts than its queue's group allows", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const task = queue.task("t", (job) => (job.failures < 37 ? raise(new Error("again")) : job.lastAttempt));
  serve();
  assert.equal(await (await task.using({ attempts: 38 }).enqueue()).result(), true);
});

test("a job or a child that cannot start in time ends as expired", async (t) => {
  const parents = fixture(t, node.client);
  const { queue, serve, log } = fixture(t, node.client);
  const task = queue.task("t", (_job, name) => void log.push(name)).using({ expires: "1m" });
  const late = await task.enqueue("late");
  const patient = await task.using({ expires: "1d" }).enqueue("patient");
  const parent = await parents.start(async (flow) => {
    const [{ reason }] = await flow.runAll("children", task, [["child"]]);
    await flow.sleep("forces a replay", "1h");
    return [reason.status, reason.expired];
  });
  await awaitStatus(parent, "snoozed");
  await node.advance("2m");

  const message = /has expired before its next attempt could start/;
  await assert.rejects(late.result(), { status: "cancelled", expired: true, message }); // It needs no worker.
  const { status, expired } = await late.state();
  assert.deepEqual([status, expired], ["cancelled", true]);
  serve();
  await patient.result();
  while ((await node.advanceJob(parent)).status === "snoozed");
  assert.deepEqual(await parent.result(), ["cancelled", true]);
  assert.deepEqual(log, ["patient"]);
  const listed = await collect(queue.jobs.list({ state: "expired" }), (job) => [job.state, ...job.args()]);
  assert.deepEqual(listed.sort(), [
    ["expired", "child"],
    ["expired", "late"],
  ]);
});

test("a job that has failed is dead instead of expired if its next attempt would be too late", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const task = queue.task("t", () => raise(new Retry("1h", { cause: new Error("broken") })));
  serve();
  const handle = await task.using({ expires: "10m" }).enqueue();
  await assert.rejects(handle.result(), { status: "dead", error: /^expired before its next attempt: .*broken/ });
  assert.equal((await handle.state()).expired, false);
});

test("a job that expires while another one blocks the event loop does not start", async (t) => {
  const { queue, serve, log } = fixture(t, node.client);
  const block = queue.task("block", () => {
    log.push("block");
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 600);
  });
  const late = queue.task("late", () => void log.push("late"));
  await queue.sync();
  serve();
  const [blocker, handle] = await node.client.transaction(async (tx) => [
    await block.using({ tx }).enqueue(),
    await late.using({ tx, expires: 500 }).enqueue(),
  ]);
  await blocker.result();
  await assert.rejects(handle.result(), { expired: true });
  assert.deepEqual(log, ["block"]);
});
