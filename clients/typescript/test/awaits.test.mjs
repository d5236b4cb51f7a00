import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Snooze } from "@almanacdb/client";
import { deferred, sharedNode } from "./support.mjs";
import { fixture, raise, retryDeadJob } from "./workflow-support.mjs";

const node = sharedNode();

const decline = () => raise(new Error("declined"));
const fail = (flow, name) => flow.step(name, decline, { attempts: 1 });
const charge = (flow) => fail(flow, "charge");

describe("a workflow", { concurrency: true }, () => {
  const failure = /without awaiting "step charge", which has failed: declined/;
  const mistakes = {
    "a failed step": [failure, charge],
    "a failed step in forEach": [failure, (flow) => [1].forEach(async () => await charge(flow))],
    "the join of a failed step": [failure, (flow) => Promise.all([charge(flow)])],
    "the join of two failed steps": [failure, (flow) => Promise.all([charge(flow), fail(flow, "bill")])],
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

describe("a workflow that catches a failure", { concurrency: true }, () => {
  const late = (flow, name) => flow.step(name, () => sleep(200).then(decline), { attempts: 1 });
  const wrapped = (call) => async (flow, name) => await call(flow, name);
  const pairs = {
    "fails with it": [fail, fail],
    "fails before it": [late, fail],
    "fails after the return": [fail, late],
    "fails before it in a function": [wrapped(late), wrapped(fail)],
    "is a sleep": [fail, (flow, name) => flow.sleep(name, "1d")],
  };
  for (const [what, [first, second]] of Object.entries(pairs)) {
    test(`need not await a parallel call that ${what}`, async (t) => {
      const handle = await fixture(t, node.client).start(async (flow) => {
        const a = first(flow, "a");
        const b = second(flow, "b");
        try {
          await a;
          await b;
        } catch {
          return "fallback";
        }
      });
      assert.equal(await handle.result(), "fallback");
    });
  }

  test("is dead if it ignores the failure of a later step", async (t) => {
    const handle = await fixture(t, node.client).start(async (flow) => {
      await fail(flow, "first").catch(() => {});
      void charge(flow);
      await flow.step("ship", () => {});
    });
    await assert.rejects(handle.result(), { status: "dead", message: /without awaiting "step charge"/ });
  });
});

describe("a workflow that returns before a branch's next step", { concurrency: true }, () => {
  /** Its first step shares an entry with a quick step that begins later. */
  async function order(flow) {
    await flow.step("charge", () => {});
    await flow.step("ship", () => {});
  }
  const done = (flow) => flow.step("done", () => "done");

  test("is dead after forEach", async (t) => {
    const handle = await fixture(t, node.client).start(async (flow) => {
      [flow].forEach(order);
      await done(flow).then(String);
    });
    await assert.rejects(handle.result(), { status: "dead", message: /"step ship", which has not started.*forEach/s });
  });

  test("is dead if that is a transaction that waits for its turn", async (t) => {
    const handle = await fixture(t, node.client).start(async (flow) => {
      [1, 2].forEach(async (i) => await flow.transaction(`${i}`, () => {}));
      await done(flow);
    });
    await assert.rejects(handle.result(), { status: "dead", message: /"transaction 2", which has not started/ });
  });

  test("is dead after a race between two functions, until it follows the remedy", async (t) => {
    let rival = async (flow) => await done(flow);
    const handle = await fixture(t, node.client).start((flow) => Promise.race([order(flow), rival(flow)]));
    await assert.rejects(handle.result(), { status: "dead" });
    rival = (flow) => done(flow).then(String);
    await retryDeadJob(node.client, handle, /two functions.*Promise\.race\(\[work\(\), flow\.sleep/s);
    assert.equal(await handle.result(), "done");
  });

  const contestants = {
    "a step": done,
    "a sleep": (flow) => flow.sleep("deadline", "1d"),
    "a promise that derives from a sleep": (flow) => flow.sleep("deadline", "1d").then(String).finally(String),
    "a receive": (flow) => flow.receive("stop"),
    "a callback of a receive": (flow) => flow.receive("stop").then(String),
    "both callbacks of a receive": (flow) => flow.receive("stop").then(String, String),
  };
  for (const [what, contestant] of Object.entries(contestants)) {
    for (const race of ["race", "any"]) {
      test(`succeeds if ${what} has been in Promise.${race}`, async (t) => {
        const quick = async (flow) => await flow.step("quick", () => "quick");
        const body = (flow) => Promise[race]([order(flow), quick(flow), contestant(flow)]);
        assert.equal(await (await fixture(t, node.client).start(body)).result(), "quick");
      });
    }
  }

  test("succeeds if the branch follows a cleanup that has lost a race", async (t) => {
    const handle = await fixture(t, node.client).start((flow) => {
      const cleanup = flow.step("cleanup", () => sleep(200), { cancellable: false });
      return Promise.race([cleanup.then(() => order(flow)), done(flow)]);
    });
    assert.equal(await handle.result(), "done");
  });

  test("succeeds if a function that has lost a race only sleeps, or awaits a retry", async (t) => {
    const retry = async (flow) => await flow.step("pay", () => raise(new Snooze("1d")));
    const wait = async (flow, name, duration) => await flow.sleep(name, duration).then(() => name);
    const body = (flow) => Promise.race([retry(flow), wait(flow, "long", "1d"), wait(flow, "short", 200)]);
    assert.equal(await (await fixture(t, node.client).start(body)).result(), "short");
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
