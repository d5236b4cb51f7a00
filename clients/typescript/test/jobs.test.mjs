import assert from "node:assert/strict";
import { test } from "node:test";
import { GiveUp, JobsChangeError } from "@almanacdb/client";
import { Groups } from "@almanacdb/client/api/groups";
import { JobsChangeResponseSchema, JobsCountResponseSchema } from "@almanacdb/client/api/jobs";
import { clientThrough, collect, rejection, respond, sharedNode } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();

test("jobs are counted, listed, retried and deleted by state and task", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const { jobs } = queue;
  let broken = true;
  const run = (_job, n) => (broken ? raise(new GiveUp("broken")) : n);
  const [task, workflow] = [queue.task("t", run), queue.workflow("w", run)];
  const handles = [await task.enqueue(1), await task.enqueue(2), await workflow.using({ key: "k" }).enqueue(3)];
  await task.using({ delay: "1d" }).enqueue(4);
  serve();
  for (const handle of handles) await awaitStatus(handle, "dead");
  assert.equal(await jobs.count({ state: "dead" }), 3);
  assert.equal(await jobs.count({ state: "dead", task: "t" }), 2);
  assert.equal(await jobs.count({ state: ["dead", "pending"], task: "t" }), 3);

  const [job, ...others] = await collect(jobs.list({ state: "dead", task: "w" }));
  assert.deepEqual([job.task, job.workflow, job.state, job.args(), others], ["w", true, "dead", [3], []]);
  assert.match(job.error, /broken/);
  assert.equal(`${job.taskHandle}`, `${handles[2]}`);
  assert.equal((await node.client.getEvent(queue.name, job)).id, handles[2].id);

  broken = false;
  assert.deepEqual(await jobs.retry({ state: "dead", task: "w" }), { changed: 1, cancelling: 0, left: {} });
  assert.equal(await job.taskHandle.result(), 3);
  assert.deepEqual(await collect(jobs.list({ state: "succeeded" }), ({ id }) => id), [job.id]);
  assert.deepEqual(await jobs.delete({ state: "dead", task: "other" }), { changed: 0, cancelling: 0, left: {} });
  assert.deepEqual(await jobs.delete({ state: "dead" }), { changed: 2, cancelling: 0, left: {} });
  assert.deepEqual([await jobs.count({ state: "dead" }), await jobs.count({ state: "pending" })], [0, 1]);
});

test("a list pages by itself, and includes jobs that are not valid", async (t) => {
  const { queue } = fixture(t, node.client, { partitions: 3 });
  const handles = await queue.task("t").enqueueMany(Array(250).fill([]));
  await node.client.publish(queue.name, "no JSON", { headers: { task: Uint8Array.of(255) } });
  const jobs = await collect(queue.jobs.list({ state: "ready" }));
  assert.deepEqual(jobs.map(({ id }) => id).sort(), ["", ...handles.map(({ id }) => id).sort()]);
  assert.equal(jobs.find(({ id }) => id === "").taskHandle, undefined);
});

/** Returns a queue's `jobs`, whose requests get these answers in order, and the bodies of those requests. */
async function answering(t, wanted, answers) {
  const bodies = [];
  const client = await clientThrough(t, node, ({ method, body, forward }) => {
    if (method !== wanted) return forward();
    bodies.push(body);
    return answers.shift();
  });
  return { jobs: client.queue("scripted").jobs, bodies };
}

const token = Buffer.from("next page");

test("a count follows its tokens", async (t) => {
  const pages = [{ count: 2n, token }, { token }, { count: 3n }].map((page) => respond(JobsCountResponseSchema, page));
  const { jobs, bodies } = await answering(t, "Count", pages);
  assert.equal(await jobs.count({ state: "ready" }), 5);
  assert.deepEqual(
    bodies.map((body) => body.includes(token)),
    [false, true, true],
  );
});

test("a change adds up its batches, repeats a lost one, and reports what it has done before an error", async (t) => {
  const batch = (fields) =>
    respond(JobsChangeResponseSchema, { changed: 2n, left: [{ reason: "gone", count: 1n }], ...fields });
  const answers = [batch({ token }), undefined, batch(), batch({ token }), rejection("permission_denied")];
  const { jobs, bodies } = await answering(t, "Change", answers);
  assert.deepEqual(await jobs.retry({ state: "dead" }), { changed: 4, cancelling: 0, left: { gone: 2 } });
  assert.ok(bodies[2].includes(token));
  const error = await jobs.delete({ state: "dead" }).catch((error) => error);
  assert.ok(error instanceof JobsChangeError);
  assert.deepEqual(
    [error.reason, error.completed],
    ["permission_denied", { changed: 2, cancelling: 0, left: { gone: 1 } }],
  );
});

test("a mistake in a selector fails before anything is sent", async (t) => {
  const sent = [];
  const { jobs } = (await clientThrough(t, node, ({ method }) => void sent.push(method))).queue("unused");
  const expected = { reason: "invalid_argument" };
  const state = "dead";
  for (const selector of [undefined, {}, { state: [] }, { state: "failed" }, { state, task: "" }, { state, id: "a" }]) {
    for (const method of ["count", "retry", "cancel", "delete"]) await assert.rejects(jobs[method](selector), expected);
    await assert.rejects(collect(jobs.list(selector)), expected);
  }
  for (const lost of [{ task: undefined }, { key: undefined }, { key: null }, { key: "" }]) {
    for (const method of ["retry", "delete"]) await assert.rejects(jobs[method]({ state, ...lost }), expected);
    await assert.rejects(jobs.cancel({ state: "ready", ...lost }), expected);
  }
  for (const mistake of [{ task: "" }, { id: "a" }]) {
    await assert.rejects(jobs.cancel({ state: "ready", ...mistake }), expected);
  }
  await assert.rejects(jobs.delete({ state, force: true }), expected);
  await assert.rejects(jobs.delete({ state: "pending" }), { ...expected, remedy: /cancel/ });
  await assert.rejects(jobs.retry({ state: "running" }), expected);
  assert.deepEqual(sent, []);
});

test("a queue that does not exist yet has no jobs, but one that only lacks its group does not count zero", async () => {
  const { jobs } = node.client.queue("missing");
  assert.equal(await jobs.count({ state: "dead" }), 0);
  assert.deepEqual(await collect(jobs.list({ state: "ready" })), []);
  assert.deepEqual(await jobs.cancel({ state: "ready" }), { changed: 0, cancelling: 0, left: {} });
  await assert.rejects(collect(node.client.listEvents("missing")), { reason: "not_found" });
  await node.client.createTopic("missing");
  assert.equal(await jobs.count({ state: "ready" }), 0);
  await node.client.publish("missing", "");
  await assert.rejects(jobs.count({ state: "ready" }), { reason: "not_found" });
});

test("a cancel refuses dead jobs, which it would not remove", async () => {
  const { jobs } = node.client.queue("unused");
  for (const state of ["dead", ["ready", "dead"]]) {
    await assert.rejects(jobs.cancel({ state }), { reason: "invalid_argument", remedy: /jobs\.delete for dead jobs/ });
  }
});

test("jobs are cancelled by their key, and a started workflow cleans up unless that is forced", async (t) => {
  const { queue, serve, log, logStep } = fixture(t, node.client);
  const { jobs } = queue;
  const task = queue.task("t");
  const workflow = queue.workflow("w", (flow) =>
    flow.sleep("long", "1d").finally(() => logStep(flow, `cleanup ${flow.key}`, { cancellable: false })),
  );
  serve();
  const workflows = [];
  for (const key of ["a", "b", "c"]) {
    await task.using({ key, delay: "1d" }).enqueue();
    workflows.push(await workflow.using({ key }).enqueue());
    await awaitStatus(workflows.at(-1), "snoozed");
  }
  const state = ["pending", "snoozed"];
  assert.equal(await jobs.count({ state, key: "a" }), 2);
  assert.deepEqual(await jobs.cancel({ state, key: "a" }), { changed: 1, cancelling: 1, left: {} });
  assert.deepEqual(await jobs.cancel({ state, key: "b", force: true }), { changed: 2, cancelling: 0, left: {} });
  for (const handle of workflows.slice(0, 2)) await awaitStatus(handle, "cancelled");
  assert.deepEqual(log, ["cleanup a"]);
  assert.deepEqual(await collect(jobs.list({ state }), ({ key }) => key), ["c", "c"]);
});

test("a pause and limits apply to a new queue, and survive a worker whose code states none", async (t) => {
  const { queue, serve } = fixture(t, node.client, { ordered: true });
  const policy = async () => {
    const { group } = await node.client.call(Groups.method.describe, { topic: queue.name, group: "workers" });
    const { paused, maxInFlight = 0, rateEvents = 0, keyInFlight = 0 } = group.policy;
    return [paused, maxInFlight, rateEvents, keyInFlight];
  };
  await queue.pause();
  await queue.setLimits({ maxInFlight: 3, rateEvents: 100, keyInFlight: 1 });
  const handle = await queue.task("t", () => "done").enqueue();
  await queue.sync();
  assert.deepEqual(await policy(), [true, 3, 100, 1]);
  await queue.setLimits({ rateEvents: 0 });
  assert.deepEqual(await policy(), [true, 3, 0, 1]);
  await node.client.queue(queue.name, { maxInFlight: 5 }).sync();
  serve();
  await queue.resume();
  assert.equal(await handle.result(), "done");
  assert.deepEqual(await policy(), [false, 5, 0, 1]);

  for (const limits of [undefined, 5, { concurrency: 5 }, { maxInFlight: -1 }, { rateEvents: null }]) {
    await assert.rejects(queue.setLimits(limits), { reason: "invalid_argument" });
  }
  await assert.rejects(queue.pause("5m"), { reason: "invalid_argument" });
});
