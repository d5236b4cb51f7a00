import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { GiveUp, Snooze } from "@almanacdb/client";
import { aborted, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();
const fail = () => raise(new Error("no"));

/** Serves a job until it has a status, and returns `lastAttempt` as an asynchronous error hook has seen it. */
async function reportsOf({ serve }, task, status, options) {
  const reports = [];
  const read = (job) => setImmediate().then(() => job.lastAttempt);
  serve({ onError: (_error, job) => job && reports.push(read(job)), ...options });
  await awaitStatus(await task.enqueue(), status);
  return Promise.all(reports);
}

test("the handler, the middleware and the error hook see the last attempt", async (t) => {
  const context = fixture(t, node.client, { attempts: 9 });
  const [inHandler, inMiddleware] = [[], []];
  const handler = (job) => {
    inHandler.push(job.lastAttempt);
    fail();
  };
  const middleware = [({ job }, next) => next().finally(() => inMiddleware.push(job.lastAttempt))];
  const inHook = await reportsOf(context, context.queue.task("t", handler, { attempts: 3 }), "dead", { middleware });
  for (const seen of [inHandler, inMiddleware, inHook]) assert.deepEqual(seen, [false, false, true]);
});

for (const asks of [true, false]) {
  test(`a stored step ${asks ? "does not revoke a lastAttempt that was true" : "restores the attempts"}`, async (t) => {
    const context = fixture(t, node.client, { attempts: 2 });
    const task = context.queue.task("t", async (job) => {
      if (job.attempt === 1) fail();
      if (!asks || job.lastAttempt) await job.step("mark", () => {});
      fail();
    });
    assert.deepEqual(await reportsOf(context, task, "dead"), asks ? [false, true] : [false, false, true]);
  });
}

test("an error that is never retried is final in the error hook", async (t) => {
  for (const handler of [() => raise(new GiveUp("no")), (job) => job.step("misuse")]) {
    const context = fixture(t, node.client);
    assert.deepEqual(await reportsOf(context, context.queue.task("t", handler), "dead"), [true]);
  }
});

/** Returns a middleware that adds `lastAttempt` to a list whenever it catches an error. */
function catching(seen) {
  return ({ job }, next) =>
    next().catch((error) => {
      seen.push(job.lastAttempt);
      throw error;
    });
}

test("middleware sees that a GiveUp or an uncaught error of a workflow is final", async (t) => {
  for (const declare of [
    (queue) => queue.task("t", () => raise(new GiveUp("no"))),
    (queue) => queue.workflow("w", fail),
  ]) {
    const context = fixture(t, node.client, { attempts: 9 });
    const seen = [];
    await reportsOf(context, declare(context.queue), "dead", { middleware: [catching(seen), catching(seen)] });
    assert.deepEqual(seen, [true, true]);
  }
});

test("middleware sees the error of a late return, and of a result that cannot be stored", async (t) => {
  for (const [declare, message] of [
    [
      (queue) => queue.task("t", (job) => aborted(job.signal).then(() => 1), { timeout: 20, attempts: 1 }),
      /time limit/,
    ],
    [(queue) => queue.task("t", () => 1n), /unusable/],
    [(queue) => queue.workflow("w", () => 1n), /unusable/],
  ]) {
    const context = fixture(t, node.client);
    const seen = [];
    const expecting = (_call, next) =>
      next().catch((error) => raise(message.test(error.message) ? error : new Snooze("1h")));
    await reportsOf(context, declare(context.queue), "dead", { middleware: [catching(seen), expecting] });
    assert.deepEqual(seen, [true]);
  }
});

test("middleware sees that the error of a workflow is final, although an inner one has wrapped it", async (t) => {
  const context = fixture(t, node.client, { attempts: 9 });
  const seen = [];
  const wrapping = (_call, next) => next().catch((cause) => raise(new Error("wrapped", { cause })));
  await reportsOf(context, context.queue.workflow("w", fail), "dead", { middleware: [catching(seen), wrapping] });
  assert.deepEqual(seen, [true]);
});

test("middleware sees that a snooze, a wait or a cancel in the last attempt is not final", async (t) => {
  const { queue, serve } = fixture(t, node.client, { attempts: 1 });
  const seen = [];
  const task = queue.task("t", (job) => job.attempt > 1 || raise(new Snooze(1)));
  const workflow = queue.workflow("w", (flow) => flow.sleep("s", "1h"));
  serve({ middleware: [catching(seen)] });
  await awaitStatus(await task.enqueue(), "succeeded");
  const handle = await workflow.enqueue();
  await awaitStatus(handle, "snoozed");
  await handle.cancel();
  await awaitStatus(handle, "cancelled");
  assert.deepEqual(seen, [false, false, false]);
});

test("an error that does not fail the job is not final, even in the last attempt", async (t) => {
  const context = fixture(t, node.client, { attempts: 1 });
  const task = context.queue.task("t", (job) => job.step("s", fail).catch(() => job.lastAttempt || fail()));
  assert.deepEqual(await reportsOf(context, task, "succeeded"), [false]);
});

test("the time limit of the last attempt is final", async (t) => {
  const context = fixture(t, node.client, { attempts: 2 });
  const task = context.queue.task("t", (job) => aborted(job.signal).then(fail), { timeout: 20 });
  assert.deepEqual(await reportsOf(context, task, "dead"), [false, true]);
});

test("a time limit is not final if a late step restores the attempts", async (t) => {
  const context = fixture(t, node.client, { attempts: 2 });
  const handler = async (job) => {
    if (job.attempt === 2) await job.step("late", () => aborted(job.signal).then(() => {}));
    fail();
  };
  const reports = await reportsOf(context, context.queue.task("t", handler, { timeout: "2s" }), "dead");
  assert.equal(reports.indexOf(true), reports.length - 1);
});

test("the last failure of a workflow's step is final only once it has escaped the function", async (t) => {
  const caught = fixture(t, node.client, { attempts: 2 });
  const survivor = caught.queue.workflow("w", (flow) => flow.step("s", fail).catch(() => {}));
  assert.deepEqual(await reportsOf(caught, survivor, "succeeded"), [false, false]);
  const escaped = fixture(t, node.client, { attempts: 2 });
  const victim = escaped.queue.workflow("w", (flow) => flow.step("s", fail));
  assert.deepEqual(await reportsOf(escaped, victim, "dead"), [false, false, true]);
});

test("a time limit that a workflow survives is not final", async (t) => {
  const context = fixture(t, node.client, { attempts: 1 });
  const hang = (flow) => flow.step("s", () => aborted(flow.signal).then(fail)).catch(() => {});
  const reports = await reportsOf(context, context.queue.workflow("w", hang, { timeout: "5s" }), "succeeded");
  assert.deepEqual(new Set(reports), new Set([false]));
});

test("a worker without tasks knows only that a GiveUp is final", async (t) => {
  const { client } = node;
  await client.createTopic("plain");
  await client.createGroup("plain", "g", { maxAttempts: 1 });
  const seen = {};
  const onError = (_error, job) => {
    if (job) seen[job.text()] = job.lastAttempt;
  };
  const handler = (job) => (job.text() === "gives up" ? raise(new GiveUp("no")) : fail());
  const worker = client.work("plain", "g", handler, { onError });
  t.after(() => worker.stop());
  await client.publishMany("plain", [{ payload: "fails" }, { payload: "gives up" }]);
  await until(() => Object.keys(seen).length === 2);
  assert.deepEqual(seen, { fails: false, "gives up": true });
});
