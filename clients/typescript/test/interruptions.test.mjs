import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { Snooze } from "@almanacdb/client";
import { aborted, clientThrough, deferred, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise, retryDeadJob } from "./workflow-support.mjs";

const node = sharedNode();
const cleanup = { cancellable: false };
const slowRetries = { backoff: "1h", maxBackoff: "1h" };
const reasons = (errors) => errors.map(({ reason }) => reason);

describe("an interrupted workflow", { concurrency: true }, () => {
  test("finishes the cleanup of a branch after a cancel has ended its race", async (t) => {
    const { start, log, errors, logStep } = fixture(t, node.client);
    const order = async (flow) => {
      try {
        await flow.receive("never").finally(() => {}); // The race ends before this branch sees the cancel.
      } finally {
        await flow.step("refund", () => log.push("refund") > 1 || raise("busy"), cleanup);
        await logStep(flow, "notify", cleanup);
      }
    };
    const handle = await start((flow) => Promise.race([order(flow), flow.sleep("deadline", "30d")]));
    await awaitStatus(handle, "snoozed");
    await handle.cancel();
    await assert.rejects(handle.result(), { status: "cancelled" });
    assert.deepEqual(log, ["refund", "refund", "notify"]);
    assert.deepEqual(errors, ["busy"]);
  });

  test("repeats the step of a lost worker before it sees a cancel", async (t) => {
    const options = { partitions: 1, ackDeadline: "9s" };
    const { queue, serve, log, logStep } = fixture(t, node.client, options);
    const client = await clientThrough(t, node, ({ forward }) => (log.length > 0 ? undefined : forward()));
    const body = async (flow) => {
      await logStep(flow, "charge");
      await logStep(flow, "ship").finally(() => logStep(flow, "refund", cleanup));
    };
    const handle = await queue.workflow("w", body).enqueue();
    const remote = client.queue(queue.name, options);
    remote.workflow("w", body);
    const lost = client.serve([remote], { concurrency: 1, onError() {} });
    await until(() => log.length > 0);
    await handle.cancel();
    serve();
    await assert.rejects(handle.result(), { status: "cancelled" });
    assert.deepEqual(log.splice(0), ["charge", "charge", "refund"]);
    await lost.stop({ timeout: 0 });
  });

  test("dies if it swallows a cancel, and runs the step once that is marked as a cleanup", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    let options = {};
    const handle = await start(async (flow) => {
      await flow.receive("never").catch(() => {});
      await logStep(flow, "charge", options).catch(() => log.push("caught"));
    });
    await awaitStatus(handle, "snoozed");
    await handle.cancel();
    await awaitStatus(handle, "dead");
    assert.deepEqual(log.splice(0), ["caught"]);
    options = cleanup;
    await retryDeadJob(node.client, handle, /continues with "step charge".*cancellable: false/);
    await handle.result();
    assert.deepEqual(log, ["charge"]);
  });

  for (const kind of ["step", "transaction"]) {
    test(`starts no step after a cancel that was acknowledged during a ${kind}`, async (t) => {
      const { start, log, logStep } = fixture(t, node.client);
      const enqueued = start(async (flow) => {
        await flow[kind]("check", async () => (await enqueued).cancel());
        await logStep(flow, "charge");
      });
      await assert.rejects((await enqueued).result(), { status: "cancelled" });
      assert.deepEqual(log, []);
    });
  }

  test("keeps a snooze while another step is retried", async (t) => {
    const { start, log } = fixture(t, node.client);
    const handle = await start((flow) =>
      Promise.race([
        flow.step("limited", () => log.push("limited") && raise(new Snooze("30d"))),
        flow.step("flaky", () => log.push("flaky") > 3 || raise("busy")),
      ]),
    );
    await handle.result();
    assert.deepEqual(log, ["limited", "flaky", "flaky", "flaky"]);
  });

  test("stores no snooze of a step that polls before its deadline", async (t) => {
    const { start, log, history } = fixture(t, node.client);
    const poll = () => log.push("poll") > 5 || raise(new Snooze(1));
    const handle = await start((flow) => Promise.race([flow.step("poll", poll), flow.sleep("deadline", "30d")]));
    await handle.result();
    assert.equal((await history(handle)).length, 2);
  });

  test("sees a cancel before a backoff, and still reports the failure", async (t) => {
    const { start, errors } = fixture(t, node.client, slowRetries);
    const ship = async () => {
      await (await enqueued).cancel();
      raise("broken");
    };
    const enqueued = start((flow) => flow.step("ship", ship));
    await awaitStatus(await enqueued, "cancelled");
    assert.deepEqual(errors, ["broken"]);
  });

  test("dies of an uncaught timeout without repeating the step", async (t) => {
    const { start, log } = fixture(t, node.client);
    const hang = ({ signal }) => aborted(signal).then(() => raise(log.push("hang")));
    // The limit also covers the request before the step, which must not use it up on a busy machine.
    const handle = await start((flow) => flow.step("hang", () => hang(flow), { attempts: 1 }), { timeout: "5s" });
    await awaitStatus(handle, "dead");
    assert.deepEqual(log, ["hang"]);
  });

  for (const [phase, permits] of Object.entries({ "its first run": 0, "a replay": 1 })) {
    test(`reports a stall in ${phase}, and frees its slot after a forced cancel`, async (t) => {
      const { queue, serve, log, errors } = fixture(t, node.client);
      const workflow = queue.workflow("w", async (flow) => {
        if (log.push("acquire") > permits) await deferred().promise;
        await flow.step("call", () => raise("busy"));
      });
      const task = queue.task("next", () => {});
      serve({ concurrency: 1 });
      const handle = await workflow.enqueue();
      await until(() => reasons(errors).includes("workflow_stalled"));
      await handle.cancel({ force: true });
      await awaitStatus(await task.enqueue(), "succeeded");
    });
  }
});

// These tests advance the node's clock, so they run one at a time.

test("a retried step does not overtake a deadline that has passed during its backoff", async (t) => {
  const { start, log } = fixture(t, node.client, slowRetries);
  const pay = () => log.push("pay") > 1 || raise("busy");
  const handle = await start((flow) => Promise.race([flow.step("pay", pay), flow.sleep("deadline", "10m")]));
  await awaitStatus(handle, "backoff");
  await node.advance("2h");
  assert.equal(await handle.result(), undefined);
  assert.deepEqual(log, ["pay"]);
});

test("a snooze neither delays a timer, nor ends with it", async (t) => {
  const { start, log, errors, logStep } = fixture(t, node.client);
  const pay = () => log.push("pay") > 1 || raise(new Snooze("1h"));
  const handle = await start((flow) =>
    Promise.all([flow.step("pay", pay), flow.sleep("reminder", "10m").then(() => logStep(flow, "remind"))]),
  );
  await node.advanceJob(handle);
  assert.deepEqual(log, ["pay", "remind"]);
  await node.advanceJob(handle);
  await handle.result();
  assert.deepEqual([log, errors], [["pay", "remind", "pay"], []]);
});

for (const early of [true, false]) {
  test(`a parent ${early ? "copies a result before it expires" : "dies of an expired result"}`, async (t) => {
    const { queue, serve, history } = fixture(t, node.client);
    const children = {};
    const child = queue.workflow("child", async (flow, name) => {
      children[name] = node.client.taskHandle(`${queue.name}/${flow.id}`);
      if (name === "slow") await flow.receive("go");
      return name;
    });
    const parent = queue.workflow("parent", async (flow) => {
      const outcomes = await flow.runAll("all", child, [["slow"], ["quick"]]);
      return outcomes.map(({ value }) => value ?? "lost");
    });
    let worker = serve();
    const handle = await parent.enqueue();
    await until(() => children.slow && children.quick);
    await children.quick.result();
    await worker.stop();
    if (early) {
      await node.advance("25h");
      worker = serve();
      await until(async () => (await history(handle)).some(({ collected }) => collected));
      await worker.stop();
    }
    await node.advance("8d");
    await until(async () => (await children.quick.state()).status !== "succeeded");
    serve();
    await children.slow.sendSignal("go");
    await children.slow.result();
    await node.advanceJob(handle);
    if (early) assert.deepEqual(await handle.result(), ["slow", "quick"]);
    else await assert.rejects(handle.result(), { status: "dead", message: /child 1 of "children all" is missing/ });
  });
}
