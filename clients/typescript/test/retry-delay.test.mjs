import assert from "node:assert/strict";
import { test } from "node:test";
import { GiveUp, Retry, Snooze } from "@almanacdb/client";
import { sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();
const hour = 3_600_000;

const limited = (delay) => raise(new Retry(delay, { cause: new RangeError("status 429") }));

/** Asserts that a job has failed, and that its backoff ends a number of hours after its failure. */
async function assertBackoff(getState, hours) {
  await until(async () => (await getState()).status === "backoff");
  const { next, failures, error } = await getState();
  const left = next - (await node.now());
  assert.ok(left <= hours * hour && left > hours * hour - 120_000, `${left} ms`);
  assert.equal(failures, 1);
  assert.match(error, /^RangeError: status 429/);
}

test("Retry is a failure with its own delay, in a task and in its step", async (t) => {
  const { queue, serve, errors } = fixture(t, node.client, { attempts: 2 });
  const seen = [];
  const task = queue.task("t", (job, inStep) => (inStep ? job.step("s", () => limited("5h")) : limited("5h")));
  const observe = ({ job }, next) =>
    next().catch((error) => {
      seen.push([error.name, job.lastAttempt]);
      throw error;
    });
  serve({ middleware: [observe] });
  for (const inStep of [false, true]) {
    const handle = await task.enqueue(inStep);
    await assertBackoff(() => handle.state(), 5);
    await node.advanceJob(handle);
    await assert.rejects(handle.result(), { status: "dead", error: /^RangeError: status 429/ });
    assert.deepEqual(seen.splice(0), [
      ["Retry", false],
      ["Retry", true],
    ]);
  }
  assert.deepEqual(
    errors.map(({ name }) => name),
    Array(4).fill("Retry"),
  );
});

test("Retry works in plain workers, and a delay of 0 does not select the backoff", async (t) => {
  const { client } = node;
  await client.createTopic("plain");
  for (const method of ["work", "workInTransaction"]) {
    await client.createGroup("plain", method, { backoff: "1d" });
    const handler = (job) => limited(job.id === "later" ? "5h" : 0);
    const worker = client[method]("plain", method, handler, { onError: () => {} });
    t.after(() => void worker.stop());
  }
  for (const id of ["later", "now"]) await client.publish("plain", "", { id });
  for (const group of ["work", "workInTransaction"]) {
    await assertBackoff(() => client.getJob("plain", group, { id: "later" }), 5);
    await assert.rejects(client.result("plain", group, { id: "now" }), { status: "dead" });
  }
});

test("a workflow's steps wait for the longest Retry, and end with its cause", async (t) => {
  const { start, log } = fixture(t, node.client, { attempts: 2 });
  const handle = await start(async (flow) => {
    const outcomes = await Promise.allSettled([
      flow.step("ordinary", () => raise(new Error("broken"))),
      flow.step("short", () => limited("1h")),
      flow.transaction("long", () => limited("5h")),
      flow.step("snoozed", () => (log.push("snoozed") === 1 ? raise(new Snooze("2h")) : undefined)),
    ]);
    return outcomes.map(({ reason }) => (reason ? `${reason.type}: ${reason.message}` : "ok"));
  });
  await assertBackoff(() => handle.state(), 5);
  await node.advanceJob(handle);
  assert.deepEqual(await handle.result(), ["Error: broken", "RangeError: status 429", "RangeError: status 429", "ok"]);
});

test("a short Retry does not use up the attempts of a parallel step", async (t) => {
  const { start } = fixture(t, node.client, { backoff: "1d", maxBackoff: "1d" });
  const handle = await start((flow) =>
    Promise.all([flow.step("short", () => limited(0)), flow.step("ordinary", () => raise(new Error("broken")))]),
  );
  await awaitStatus(handle, "backoff");
  assert.ok((await handle.state()).next - (await node.now()) > 12 * hour);
});

test("middleware chooses the delay of a workflow's failure, but revives no dead workflow", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const inStep = queue.workflow("step", (flow) => flow.step("s", () => raise(new Error("broken"))));
  const givesUp = queue.workflow("gives up", () => raise(new GiveUp("final")));
  const inFunction = queue.workflow("function", () => limited("5h"));
  serve({ middleware: [(_call, next) => next().catch(() => limited("5h"))] });
  const handle = await inStep.enqueue();
  await assertBackoff(() => handle.state(), 5);
  for (const workflow of [givesUp, inFunction]) {
    await assert.rejects((await workflow.enqueue()).result(), { status: "dead" });
  }
});

test("Retry refuses an invalid delay, and a cause that is not an option", () => {
  for (const args of [["366d"], ["120"], [], ["1m", new Error("cause")], ["1m", { error: 1 }]]) {
    assert.throws(() => new Retry(...args), { reason: "invalid_argument" });
  }
});
