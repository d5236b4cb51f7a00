import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { GiveUp } from "@almanacdb/client";
import { deferred, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();
const once = { attempts: 1 };
const nothing = () => {};
const rewind = "almanac event retry QUEUE --group workers --id ID --from-step";
const reasons = (errors) => errors.map(({ reason }) => reason);

async function storedError(handle) {
  await awaitStatus(handle, "dead");
  return (await handle.state()).error;
}

async function assertRewind(handle, name) {
  const error = await storedError(handle);
  assert.ok(error.includes(`\`${rewind} ${name}\``), error);
}

describe("the stored error", { concurrency: true }, () => {
  const deploys = {
    "a new call": (flow) => flow.step("new", nothing),
    "a missing call": nothing,
    "a long error in a replay": () => raise(new Error("x".repeat(5000))),
  };
  for (const [name, deployed] of Object.entries(deploys)) {
    test(`of ${name} advises a deploy, and no rewind`, async (t) => {
      let body = (flow) => flow.step("Ann's order", nothing).then(() => flow.receive("go"));
      const handle = await fixture(t, node.client).start((flow) => body(flow), once);
      await awaitStatus(handle, "snoozed");
      body = deployed;
      await handle.sendSignal("go");
      const error = await storedError(handle);
      assert.match(error, /"step Ann's order".*guard the change with flow.changed/);
      assert.doesNotMatch(error, /--from-step|newer code/);
    });
  }

  for (const [name, argument] of [
    ["Ann's order", "'Ann'\\''s order'"],
    ["O'; echo ran; : 'Neil\nnext", "NAME"],
    ["a`b", "NAME"],
  ]) {
    test(`keeps the name ${JSON.stringify(name)} inside the rewind command`, async (t) => {
      const handle = await fixture(t, node.client).start((flow) =>
        flow.step(name, () => raise("down"), once).finally(() => flow.step("alert", nothing)),
      );
      await assertRewind(handle, argument);
    });
  }

  test("of a permanent failure names the rewind, even if it is wrapped and long", async (t) => {
    const name = "n".repeat(256);
    const handle = await fixture(t, node.client).start(async (flow) => {
      const cause = await flow.step(name, () => raise("down"), once).catch((error) => error);
      await flow.step("record", nothing);
      throw new Error("x".repeat(5000), { cause });
    });
    await assertRewind(handle, name);
  });

  test("of a parent with a dead child names the rewind", async (t) => {
    const { queue, start } = fixture(t, node.client);
    const child = queue.task("child", () => raise(new GiveUp("broken")));
    const handle = await start((flow) => flow.runAll("all", child, [[]]).then(([{ reason }]) => raise(reason)));
    await assertRewind(handle, "all");
    assert.match(await storedError(handle), /retry that child/);
  });

  for (const kind of ["step", "transaction"]) {
    test(`of a history that a ${kind} has filled names both remedies, after one warning`, async (t) => {
      const { start, errors } = fixture(t, node.client);
      const handle = await start(async (flow) => {
        for (let i = 0; ; i++) await flow[kind](`${i}`, () => "x".repeat(250_000));
      });
      await assertRewind(handle, "NAME");
      assert.match(await storedError(handle), /flow\.restart/);
      assert.deepEqual(reasons(errors).filter(Boolean), ["history_large"]);
    });
  }

  test("of a step starts with the frames of its function", async (t) => {
    const callCarrier = async () => raise(new Error("down"));
    const placeOrder = async (flow) => await flow.step("ship", callCarrier, once);
    const error = await storedError(await fixture(t, node.client).start(placeOrder));
    assert.match(error, /^Error: down \(in step "ship"\)\n +at callCarrier /);
    assert.doesNotMatch(error, /--from-step/);
  });

  test("of a replayed failure starts with the frames of its call", async (t) => {
    const placeOrder = async (flow) => await flow.step("ship", () => raise(new Error("down")), once);
    const handle = await fixture(t, node.client).start((flow) => placeOrder(flow).finally(() => flow.receive("go")));
    await awaitStatus(handle, "snoozed");
    await handle.sendSignal("go");
    assert.match(await storedError(handle), /^Error: down.*\n +at placeOrder /);
  });

  test("of misuse starts with the frames of its call", async (t) => {
    const placeOrder = (flow) => flow.sleep("pause", "soon");
    assert.match(await storedError(await fixture(t, node.client).start(placeOrder)), /^.*\n +at placeOrder /);
  });
});

describe("a worker warns", { concurrency: true }, () => {
  test("once when it stores entry #800", async (t) => {
    const { start, errors } = fixture(t, node.client);
    const handle = await start(async (flow) => {
      for (let i = 0; i < 802; i++) await flow.step(`${i}`, nothing);
      await flow.sleep("replay", 100);
    });
    await handle.result();
    assert.deepEqual(reasons(errors), ["history_large"]);
    assert.match(errors[0].message, /has 801 entries/);
  });

  test("of a signal that arrives during the last step", async (t) => {
    const { start, errors } = fixture(t, node.client);
    const enqueued = start((flow) => flow.step("last", async () => (await enqueued).sendSignal("late")));
    await (await enqueued).result();
    await until(() => errors.length > 0);
    assert.deepEqual(reasons(errors), ["signal_unread"]);
  });

  for (const waiter of ["cancel", "stop"]) {
    test(`of a step without a limit that delays a ${waiter}`, async (t) => {
      const { queue, serve, errors } = fixture(t, node.client);
      const [started, gate] = [deferred(), deferred()];
      t.after(() => gate.resolve(true));
      const block = () => {
        started.resolve();
        return gate.promise;
      };
      const workflow = queue.workflow("w", (flow) =>
        Promise.all([flow.step("limited", block, { timeout: "1h" }), flow.step("slow", block)]),
      );
      const worker = serve();
      const handle = await workflow.enqueue();
      await started.promise;
      if (waiter === "cancel") await handle.cancel();
      else void worker.stop();
      await until(() => errors.length > 0);
      assert.deepEqual(reasons(errors), ["step_stalled"]);
      assert.match(errors[0].message, new RegExp(`"step slow" .* ${waiter} for ten seconds`));
    });
  }
});
