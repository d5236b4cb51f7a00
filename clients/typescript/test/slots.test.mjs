import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { deferred, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture } from "./workflow-support.mjs";

const node = sharedNode();

/** Starts workflows whose history has the step "late", which a replay makes only after `beforeLate`. */
async function suspended(t, count) {
  const context = fixture(t, node.client);
  const { queue, serve, logStep } = context;
  const code = { beforeLate: () => {}, replays: 0 };
  const body = async (flow) => {
    code.replays++;
    await Promise.all([flow.receive("go"), Promise.resolve(code.beforeLate()).then(() => logStep(flow, "late"))]);
    await logStep(flow, "last");
  };
  const workflow = queue.workflow("w", body, { attempts: 1 });
  serve({ concurrency: 1 });
  const handles = await workflow.enqueueMany(Array(count).fill([]));
  await Promise.all(handles.map((handle) => awaitStatus(handle, "snoozed")));
  context.log.length = 0;
  const wake = async (beforeLate) => {
    Object.assign(code, { beforeLate, replays: 0 });
    await Promise.all(handles.map((handle) => handle.sendSignal("go")));
    await until(() => code.replays >= count);
  };
  return { ...context, handles, wake };
}

describe("a replay that waits for a missing call", { concurrency: true }, () => {
  test("lets other jobs use its slot", async (t) => {
    const { queue, errors, handles, wake } = await suspended(t, 10);
    await wake(() => new Promise(() => {}));
    assert.ok(errors.length < 9, "the replays have run one after the other");
    assert.equal(await (await queue.task("other", () => "ran").enqueue()).result(), "ran");
    for (const handle of handles) await assert.rejects(handle.result(), /does not reach "step late"/);
  });

  test("runs no step until it has a slot again", async (t) => {
    const { queue, log, handles, wake } = await suspended(t, 1);
    const arrival = deferred();
    const other = queue.task("other", async () => {
      arrival.resolve();
      await sleep(300);
      log.push("other");
    });
    await wake(() => arrival.promise);
    await other.enqueue();
    await handles[0].result();
    assert.deepEqual(log, ["other", "last"]);
  });
});
