import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { aborted, clientThrough, deferred, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();
const once = { attempts: 1 };
const hang = () => new Promise(() => {});

describe("the time limit", { concurrency: true }, () => {
  for (const kind of ["step", "transaction"]) {
    test(`of a ${kind} fails each attempt that hangs, so that it can be compensated`, async (t) => {
      const { start, log, errors, logStep } = fixture(t, node.client);
      const ship = () => log.push("ship") && hang();
      const handle = await start((flow) =>
        flow[kind]("ship", ship, { attempts: 2, timeout: 10 }).finally(() => logStep(flow, "refund")),
      );
      await assert.rejects(handle.result(), /the step exceeded its time limit of 10 ms.*\(in step "ship"\)/);
      assert.deepEqual(log, ["ship", "ship", "refund"]);
      assert.match((await handle.state()).error, /^job_timeout: /);
      assert.equal(errors[0].reason, "job_timeout");
    });
  }

  test("of a step aborts only that step's signal, and replaces its error", async (t) => {
    const { start, errors } = fixture(t, node.client);
    const handle = await start((flow) => {
      const slow = flow
        .step("slow", () => sleep(600_000, 0, { signal: flow.signal }), { ...once, timeout: 10 })
        .catch(({ message }) => message);
      return Promise.all([slow, flow.step("sibling", () => slow.then(() => flow.signal.aborted))]);
    });
    assert.deepEqual(await handle.result(), ["the step exceeded its time limit of 10 ms", false]);
    assert.deepEqual([errors[0].reason, errors[0].cause.name], ["job_timeout", "AbortError"]);
  });

  test("of a step accepts a value that the step returns when it is signalled", async (t) => {
    const handle = await fixture(t, node.client).start((flow) =>
      flow.step("late", () => aborted(flow.signal).then(() => "done"), { ...once, timeout: 10 }),
    );
    assert.equal(await handle.result(), "done");
  });

  test("of a step stops a worker only once more than ten abandoned steps hold all its slots", async (t) => {
    const { queue } = fixture(t, node.client);
    const workflow = queue.workflow("w", (flow) => flow.step("hang", hang, { ...once, timeout: 10 }));
    const healthy = queue.task("healthy", () => "ran");
    const worker = node.client.serve([queue], { concurrency: 10, onError() {} });
    const abandonTen = async () => {
      const handles = await workflow.enqueueMany(Array(10).fill([]));
      await Promise.all(handles.map((handle) => awaitStatus(handle, "dead")));
    };
    await abandonTen();
    assert.equal(await (await healthy.enqueue()).result(), "ran");
    await Promise.all([assert.rejects(worker.done, { reason: "worker_stuck" }), abandonTen()]);
  });

  test("of a workflow accepts a step that ends 3.5 s late", async (t) => {
    const { start, log } = fixture(t, node.client);
    const render = () => log.push("render") && sleep(4500);
    await (await start((flow) => flow.step("render", render), { timeout: "1s" })).result();
    assert.deepEqual(log, ["render"]);
  });

  test("of a workflow accepts a late step although it has interrupted a read", async (t) => {
    let expired;
    const client = await clientThrough(t, node, async ({ method, forward }) => {
      if (method === "Load") await expired;
      return forward();
    });
    const { start, log } = fixture(t, client);
    const render = ({ signal }) => {
      expired = aborted(signal);
      return log.push("render") === 1 && expired.then(() => sleep(200));
    };
    await (await start((flow) => flow.step("render", () => render(flow)), { timeout: "2s" })).result();
    assert.deepEqual(log, ["render"]);
    await client.close();
  });

  test("of a step passes on the abort of its job", async (t) => {
    const { queue, serve } = fixture(t, node.client);
    const started = deferred();
    const run = ({ signal }) => {
      started.resolve(signal);
      return aborted(signal).then(() => raise(signal.reason));
    };
    const workflow = queue.workflow("w", (flow) => flow.step("slow", () => run(flow), { timeout: "1h" }));
    const worker = serve();
    await workflow.enqueue();
    const signal = await started.promise;
    await worker.stop({ timeout: 0 });
    assert.equal(signal.reason.reason, "cancelled");
  });

  test("of a workflow does not sum its steps", async (t) => {
    const { start, errors } = fixture(t, node.client);
    const body = async (flow) => {
      for (let i = 0; i < 12; i++) await flow.step(`${i}`, () => sleep(500), once);
    };
    await (await start(body, { timeout: "5s" })).result();
    assert.deepEqual(errors, []);
  });

  test("of a workflow rests during a step that has its own", async (t) => {
    const body = (flow) =>
      flow.step("long", () => sleep(4000, "slept", { signal: flow.signal }), { ...once, timeout: "1h" });
    const handle = await fixture(t, node.client).start(body, { timeout: "3s" });
    assert.equal(await handle.result(), "slept");
  });

  test("of a workflow ends a step that hangs beside a busy branch", async (t) => {
    const { start, log } = fixture(t, node.client);
    const body = async (flow) => {
      flow.step("hang", hang, once).catch(() => log.push("failed"));
      for (let i = 0; log.length === 0; i++) await flow.step(`${i}`, () => sleep(200));
    };
    await start(body, { timeout: "1s" });
    await until(() => log.length > 0);
  });

  test("of a workflow applies again after its last step", async (t) => {
    const body = (flow) => flow.step("quick", () => {}, { timeout: "1h" }).then(hang);
    const handle = await fixture(t, node.client).start(body, { ...once, timeout: "1s" });
    await assert.rejects(handle.result(), /the job exceeded its time limit/);
  });
});

/** Runs a function in the context of another job's step, as a limiter such as p-queue does. */
async function foreignContext(t) {
  const context = deferred();
  const handle = await fixture(t, node.client).start((flow) =>
    flow.step("call", () => context.resolve(AsyncLocalStorage.snapshot())),
  );
  await handle.result();
  return context.promise;
}

test("a signal that is read in another job's step is that of the only running step", async (t) => {
  const limit = await foreignContext(t);
  const run = (flow) => limit(() => aborted(flow.signal).then(() => "aborted"));
  const handle = await fixture(t, node.client).start((flow) => flow.step("call", () => run(flow), { timeout: 10 }));
  assert.equal(await handle.result(), "aborted");
});

for (const timeout of [undefined, "1h"]) {
  test(`a signal that is read in another job's step ${timeout ? "is refused if steps differ" : "is the job's"}`, async (t) => {
    const limit = await foreignContext(t);
    const { start, log } = fixture(t, node.client);
    const run = async (flow) => {
      await sleep(1);
      log.push(limit(() => flow.signal.aborted));
    };
    const handle = await start((flow) =>
      Promise.all(["a", "b"].map((name) => flow.step(name, () => run(flow), { timeout }))),
    );
    if (timeout) await assert.rejects(handle.result(), { status: "dead", message: /const { signal } = flow/ });
    else await handle.result();
    assert.equal(log[0], Boolean(timeout));
  });
}
