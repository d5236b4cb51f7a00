import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { deferred, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise, retryDeadJob } from "./workflow-support.mjs";

const node = sharedNode();
const cleanup = { cancellable: false, attempts: 1 };

/** Returns a step's function that logs its runs, and fails the first ones. */
function failing(log, name, failures) {
  return () => {
    log.push(name);
    if (log.filter((run) => run === name).length <= failures) raise(`${name} is down`);
  };
}

/** Cancels a workflow whose function ends before one of its branches has cleaned up. */
async function cancelBranch(start, cleanUp) {
  const handle = await start((flow) =>
    Promise.all([flow.receive("a"), flow.receive("b").finally(() => cleanUp(flow))]),
  );
  await awaitStatus(handle, "snoozed");
  await handle.cancel();
  return handle;
}

describe("a cleanup", { concurrency: true }, () => {
  for (const kind of ["step", "transaction"]) {
    test(`whose ${kind} fails in a branch after a cancel makes the job dead until a retry succeeds`, async (t) => {
      const { start, log, logStep } = fixture(t, node.client);
      const handle = await cancelBranch(start, async (flow) => {
        await flow[kind]("refund", failing(log, "refund", 2), cleanup);
        await logStep(flow, "notify", cleanup);
      });
      await retryDeadJob(node.client, handle, /refund is down \(in step "refund"\)/);
      await retryDeadJob(node.client, handle, /refund is down \(in step "refund"\)/);
      await assert.rejects(handle.result(), { status: "cancelled" });
      assert.deepEqual(log, ["refund", "refund", "refund", "notify"]);
    });
  }

  const joins = {
    joined: (cancel, failure) => new AggregateError([cancel, failure]),
    "wrapped and joined": (cancel, cause) => new AggregateError([new Error("no refund", { cause }), cancel]),
    "joined indirectly": (cause, failure) => new AggregateError([new Error("no car", { cause }), failure]),
  };
  for (const [how, join] of Object.entries(joins)) {
    test(`whose failure is ${how} with the cancel makes the job dead`, async (t) => {
      const { start, log } = fixture(t, node.client);
      const handle = await start(async (flow) => {
        const cancel = await flow.receive("never").catch((error) => error);
        const refund = flow.step("refund", failing(log, "refund", 1), cleanup);
        await refund.catch((failure) => raise(join(cancel, failure)));
        throw new AggregateError([cancel]);
      });
      await awaitStatus(handle, "snoozed");
      await handle.cancel();
      await retryDeadJob(node.client, handle, /refund is down \(in step "refund"\)/);
      await assert.rejects(handle.result(), { status: "cancelled" });
      assert.equal(log.length, 2);
    });
  }

  test("repeats all of its parallel steps that have failed when the job is retried", async (t) => {
    const { start, log } = fixture(t, node.client);
    const handle = await start(async (flow) => {
      await flow.step("ship", failing(log, "ship", 1), { attempts: 1 }).catch(() => {});
      await Promise.all([
        flow.step("car", failing(log, "car", 1), cleanup),
        flow.step("hotel", failing(log, "hotel", 2), { ...cleanup, attempts: 2 }),
      ]);
    });
    await retryDeadJob(node.client, handle, /car is down/);
    await handle.result();
    assert.deepEqual(log, ["ship", "car", "hotel", "hotel", "car", "hotel"]);
  });

  test("whose call is stored after a failure keeps that failure, also in a replay", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    // The outcomes of "lookup" and "ship" share an entry.
    const handle = await start((flow) => {
      const refund = () => flow.step("refund", failing(log, "refund", 1), { ...cleanup, attempts: 2 });
      const branch = logStep(flow, "lookup").then(refund);
      return Promise.all([
        branch,
        flow.step("ship", () => new Promise(setImmediate).then(failing(log, "ship", 1)), { attempts: 1 }),
      ]);
    });
    await retryDeadJob(node.client, handle, /permanent/);
    await assert.rejects(handle.result(), /permanent/);
    assert.deepEqual(log, ["lookup", "ship", "refund", "refund"]);
  });

  for (const [kind, argument] of Object.entries({ step: () => {}, sleep: "1s" })) {
    test(`makes the job dead if its branch starts with a plain ${kind}`, async (t) => {
      const { start } = fixture(t, node.client);
      const handle = await cancelBranch(start, (flow) => flow[kind]("first", argument));
      const message = new RegExp(`continues with "${kind} first".*cancellable: false`);
      await assert.rejects(handle.result(), { status: "dead", message });
    });
  }

  test("that a cancel skips after a failure makes the job dead, until a forced cancel", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    const ship = async () => {
      await (await enqueued).cancel();
      raise("out of stock");
    };
    const enqueued = start((flow) =>
      flow
        .step("ship", ship, { attempts: 1 })
        .catch(() => logStep(flow, "refund"))
        .finally(() => logStep(flow, "notify", cleanup)),
    );
    const handle = await enqueued;
    const message = /the cancel has skipped "step refund"/;
    await retryDeadJob(node.client, handle, message);
    await assert.rejects(handle.result(), { status: "dead", message });
    assert.deepEqual(log, ["notify"]);
    await handle.cancel({ force: true });
    await awaitStatus(handle, "cancelled");
  });

  const skips = {
    "is swallowed": ["step refund", (flow) => Promise.allSettled([flow.step("refund", () => {})])],
    "is a child": ["children refund", (flow, task) => flow.runAll("refund", task, [[]])],
  };
  for (const [how, [call, refund]] of Object.entries(skips)) {
    test(`that a cancel skips makes the job dead if it ${how}`, async (t) => {
      const { queue, start } = fixture(t, node.client);
      const task = queue.task("refund", () => {});
      const ship = async () => raise(await (await enqueued).cancel());
      const enqueued = start((flow) => flow.step("ship", ship, { attempts: 1 }).catch(() => refund(flow, task)));
      await assert.rejects((await enqueued).result(), { status: "dead", message: new RegExp(`skipped "${call}"`) });
    });
  }

  for (const [failures, status] of ["cancelled", "dead"].entries()) {
    test(`that a cancel skips after ${failures} failed children leaves the job ${status}`, async (t) => {
      const { queue, start, log, logStep } = fixture(t, node.client);
      const ship = queue.task("ship", failing(log, "ship", failures), { attempts: 1 });
      const enqueued = start(async (flow) => {
        await flow.runAll("ship", ship, [[]]);
        await flow.step("mail", async () => (await enqueued).cancel());
        await logStep(flow, "refund");
      });
      await assert.rejects((await enqueued).result(), { status });
    });
  }

  test("runs although a limiter starts steps after the cancel, and the job is dead also after a retry", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    const enqueued = start(async (flow) => {
      let previous = flow.step("first", async () => (await enqueued).cancel());
      for (const name of ["a", "b", "c"]) previous = previous.finally(() => logStep(flow, name));
      await previous.catch(() => logStep(flow, "refund", cleanup));
    });
    const message = /continues with "step b".*forced cancel/;
    await retryDeadJob(node.client, await enqueued, message);
    await assert.rejects((await enqueued).result(), { status: "dead", message });
    assert.deepEqual(log, ["refund"]);
  });

  for (const notes of [0, 101]) {
    test(`runs ${notes} times in a loop that swallows every cancel`, async (t) => {
      const { start, log, logStep } = fixture(t, node.client);
      const handle = await start(async (flow) => {
        await flow.receive("never").catch(() => {});
        for (let i = 0; ; i++) await flow.sleep(`${i}`, 1).catch(() => notes && logStep(flow, `${i}`, cleanup));
      });
      await awaitStatus(handle, "snoozed");
      await handle.cancel();
      await assert.rejects(handle.result(), { status: "dead", message: /continues with "sleep 0"/ });
      assert.equal(log.length, notes);
    });
  }

  test("is not suspected once a wait has ended after the failure", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    const enqueued = start(async (flow) => {
      await flow.step("charge", () => raise("declined"), { attempts: 1 }).catch(() => {});
      await flow.sleep("month", 1);
      await flow.step("cancel", async () => (await enqueued).cancel());
      await logStep(flow, "charge again");
    });
    await assert.rejects((await enqueued).result(), { status: "cancelled" });
    assert.deepEqual(log, []);
  });

  test("waits for the handler of a cancelled child task", async (t) => {
    const { queue, start, log, logStep } = fixture(t, node.client, { ackDeadline: "1h" });
    const release = deferred();
    t.after(() => release.resolve());
    let child;
    const ship = queue.task("ship", async (job) => {
      child = node.client.taskHandle(`${queue.name}/${job.id}`);
      await release.promise;
      log.push("ship");
    });
    const handle = await start((flow) =>
      flow.runAll("all", ship, [[]]).finally(() => logStep(flow, "recall", cleanup)),
    );
    await until(() => child);
    await handle.cancel();
    await awaitStatus(child, "cancelled");
    await awaitStatus(handle, "snoozed");
    release.resolve();
    await assert.rejects(handle.result(), { status: "cancelled" });
    assert.deepEqual(log, ["ship", "recall"]);
  });
});
