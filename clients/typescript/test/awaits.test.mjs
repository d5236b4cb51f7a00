import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { deferred, sharedNode } from "./support.mjs";
import { fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();

const decline = () => raise(new Error("declined"));
const charge = (flow) => flow.step("charge", decline, { attempts: 1 });

describe("a workflow", { concurrency: true }, () => {
  const failure = /without awaiting "step charge", which has failed: declined/;
  const mistakes = {
    "a failed step": [failure, charge],
    "a failed step in forEach": [failure, (flow) => [1].forEach(async () => await charge(flow))],
    "the join of a failed step": [failure, (flow) => Promise.all([charge(flow)])],
    "a step that fails after the return": [failure, (flow) => flow.step("charge", () => sleep(500).then(decline))],
    "a sleep": [/without awaiting "sleep trial"/, (flow) => flow.sleep("trial", "14d")],
  };
  for (const [what, [message, forget]] of Object.entries(mistakes)) {
    test(`is dead if it does not await ${what}`, async (t) => {
      const handle = await fixture(t, node.client).start(async (flow) => {
        void forget(flow);
        await flow.step("pack", () => {});
        await flow.step("ship", () => {});
      });
      await assert.rejects(handle.result(), { status: "dead", message });
    });
  }

  test("may await a failure late, let calls lose a race, and leave a step that succeeds", async (t) => {
    const handle = await fixture(t, node.client).start(async (flow) => {
      const late = (async () => await charge(flow))();
      void flow.step("price", () => sleep(100));
      await (async () => flow.sleep("returned", 1))();
      const loser = flow.step("loser", () => sleep(200).then(decline), { attempts: 1 });
      await Promise.race([flow.step("winner", () => {}), loser, flow.sleep("limit", "1d")]);
      await flow.step("pause", () => sleep(400));
      return late.catch(({ message }) => message);
    });
    assert.equal(await handle.result(), "declined");
  });
});

describe("a task", { concurrency: true }, () => {
  async function start(t, handler) {
    const { queue, serve } = fixture(t, node.client);
    const task = queue.task("t", handler, { attempts: 5 });
    serve();
    return task.enqueue();
  }

  test("fails with the error of a step that it has never awaited", async (t) => {
    const handle = await start(t, async (job) => {
      const ran = deferred();
      void job.step("charge", () => decline(ran.resolve()));
      await ran.promise;
      await sleep(1);
    });
    await assert.rejects(handle.result(), { status: "dead", message: /declined/ });
  });

  test("is dead once a retry cannot cure a step in flight", async (t) => {
    let attempts = 0;
    const handle = await start(t, (job) => {
      attempts++;
      [1, 2].forEach(async (i) => await job.step(`${i}`, () => {}));
    });
    await assert.rejects(handle.result(), { status: "dead", message: /in flight/ });
    assert.equal(attempts, 2);
  });

  test("succeeds although a step loses a race", async (t) => {
    const race = (job) => Promise.any([job.step("slow", () => sleep(200, 1)), job.step("fast", () => 1)]);
    assert.equal(await (await start(t, race)).result(), 1);
  });
});
