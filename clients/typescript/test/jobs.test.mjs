import assert from "node:assert/strict";
import { test } from "node:test";
import { GiveUp, JobsChangeError } from "@almanacdb/client";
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
  assert.deepEqual(await jobs.retry({ state: "dead", task: "w" }), { changed: 1, left: {} });
  assert.equal(await job.taskHandle.result(), 3);
  assert.deepEqual(await collect(jobs.list({ state: "succeeded" }), ({ id }) => id), [job.id]);
  assert.deepEqual(await jobs.delete({ state: "dead", task: "other" }), { changed: 0, left: {} });
  assert.deepEqual(await jobs.delete({ state: "dead" }), { changed: 2, left: {} });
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
  assert.deepEqual(await jobs.retry({ state: "dead" }), { changed: 4, left: { gone: 2 } });
  assert.ok(bodies[2].includes(token));
  const error = await jobs.delete({ state: "dead" }).catch((error) => error);
  assert.ok(error instanceof JobsChangeError);
  assert.deepEqual([error.reason, error.completed], ["permission_denied", { changed: 2, left: { gone: 1 } }]);
});

test("a mistake in a selector fails before anything is sent", async (t) => {
  const sent = [];
  const { jobs } = (await clientThrough(t, node, ({ method }) => void sent.push(method))).queue("unused");
  const expected = { reason: "invalid_argument" };
  const state = "dead";
  for (const selector of [undefined, {}, { state: [] }, { state: "failed" }, { state, task: "" }, { state, id: "a" }]) {
    for (const method of ["count", "retry", "delete"]) await assert.rejects(jobs[method](selector), expected);
    await assert.rejects(collect(jobs.list(selector)), expected);
  }
  await assert.rejects(jobs.delete({ state, task: undefined }), expected);
  await assert.rejects(jobs.delete({ state: "pending" }), { ...expected, remedy: /cancel/ });
  await assert.rejects(jobs.retry({ state: "running" }), expected);
  assert.deepEqual(sent, []);
});

test("selectors need an existing queue", async () => {
  await assert.rejects(node.client.queue("missing").jobs.count({ state: "dead" }), { reason: "not_found" });
});
