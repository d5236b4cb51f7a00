import assert from "node:assert/strict";
import { test } from "node:test";
import { GiveUp } from "@almanacdb/client";
import { sharedNode } from "./support.mjs";
import { awaitStatus, fixture } from "./workflow-support.mjs";

const node = sharedNode();

/** Lets so much time pass that a parent polls once a minute, and returns the time of its next poll. */
async function slowDownPolls(parent) {
  await awaitStatus(parent, "snoozed");
  await node.advance("1h");
  return (await node.advanceJob(parent)).next;
}

test("a parent continues before its next poll, after any of its calls", async (t) => {
  const [children, idle] = [fixture(t, node.client), fixture(t, node.client)];
  const child = children.queue.task("child", () => {});
  const unserved = idle.queue.task("child");
  const parent = await fixture(t, node.client).start(async (flow) => {
    const never = flow.runAll("never", unserved, [[]]);
    await Promise.race([never, flow.runAll("all", child, Array(50).fill([]))]);
  });
  const nextPoll = await slowDownPolls(parent);
  children.serve();
  await parent.result();
  assert.ok((await node.now()) < nextPoll);
});

test("the end of its child does not revive a dead parent", async (t) => {
  const { queue, serve, log } = fixture(t, node.client);
  const children = fixture(t, node.client);
  const child = children.queue.task("child", () => {});
  const dying = queue.workflow("dying", async (flow) => {
    log.push("attempt");
    await Promise.race([flow.runAll("all", child, [[]]), flow.receive("die")]);
    throw new GiveUp("no");
  });
  const living = queue.workflow("living", async (flow) => void (await flow.runAll("all", child, [[]])));
  serve();
  const parent = await dying.enqueue();
  await slowDownPolls(parent);
  await parent.sendSignal("die");
  await awaitStatus(parent, "dead");
  const attempts = log.length;
  children.serve({ concurrency: 1 });
  await (await living.enqueue()).result(); // Its child ends after that of the dead parent.
  assert.equal((await parent.state()).status, "dead");
  assert.equal(log.length, attempts);
});
