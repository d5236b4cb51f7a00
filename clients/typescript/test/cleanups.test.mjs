import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { deferred, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise, retryDeadJob } from "./workflow-support.mjs";

const node = sharedNode();
const cleanup = { cancellable: false, attempts: 1 };
const reasons = (errors) => errors.map(({ reason }) => reason);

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
    for (const cancellable of [false, true]) {
      const status = cancellable ? "cancelled" : "dead";
      test(`with cancellable: ${cancellable} whose failure is ${how} with the cancel ends as ${status}`, async (t) => {
        const { start, log } = fixture(t, node.client);
        const handle = await start(async (flow) => {
          const cancel = await flow.receive("never").catch((error) => error);
          const refund = flow.step("refund", failing(log, "refund", 1), { attempts: 1, cancellable });
          await refund.catch((failure) => raise(join(cancel, failure)));
          throw new AggregateError([cancel]);
        });
        await awaitStatus(handle, "snoozed");
        await handle.cancel();
        if (!cancellable) await retryDeadJob(node.client, handle, /refund is down \(in step "refund"\)/);
        await assert.rejects(handle.result(), { status: "cancelled" });
        assert.equal(log.length, cancellable ? 1 : 2);
      });
    }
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
    test(`is reported as skipped if its branch starts with a plain ${kind}`, async (t) => {
      const { start, errors } = fixture(t, node.client);
      const handle = await cancelBranch(start, (flow) => flow[kind]("first", argument));
      await assert.rejects(handle.result(), { status: "cancelled" });
      assert.deepEqual(reasons(errors), ["step_skipped"]);
      assert.ok(errors[0].message.includes(`"${kind} first"`));
    });
  }

  for (const kind of ["task", "workflow"]) {
    test(`${kind === "task" ? "warns" : "does not warn"} of a child ${kind} that has started`, async (t) => {
      const { queue, start, log, errors, logStep } = fixture(t, node.client);
      const release = deferred();
      t.after(() => release.resolve());
      const handlers = {
        task: () => log.push("start") && release.promise,
        workflow: (flow) => logStep(flow, "start").then(() => flow.receive("never")),
      };
      const child = queue[kind]("child", handlers[kind]);
      const handle = await start((flow) => flow.runAll("all", child, [[]]));
      await until(() => log.length > 0);
      await handle.cancel();
      await assert.rejects(handle.result(), { status: "cancelled" });
      assert.equal(reasons(errors).includes("child_running"), kind === "task");
    });
  }
});
