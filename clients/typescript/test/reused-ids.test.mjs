import assert from "node:assert/strict";
import { test } from "node:test";
import { sharedNode } from "./support.mjs";
import { fixture } from "./workflow-support.mjs";

const node = sharedNode();

test("a bare ID passes over a cancelled job, except in a step", async (t) => {
  const { client } = node;
  const { queue, serve } = fixture(t, client);
  const pay = queue.task("pay").using({ id: "pay", delay: "1d" });
  await (await pay.using({ key: "ann" }).enqueue()).cancel();
  await pay.using({ key: "bob" }).enqueue();
  const ref = { id: "pay" };
  const parent = queue.task("parent", (job) =>
    job.step("cancel", async () => {
      const inTx = client.transaction((tx) => tx.cancel(queue.name, ref));
      return await Promise.all([inTx, client.cancel(queue.name, ref)].map((call) => call.catch(String)));
    }),
  );
  serve();
  for (const outcome of await (await parent.enqueue()).result()) assert.match(outcome, /names several jobs/);
  assert.equal(await client.cancel(queue.name, ref), "cancelled");
});

test("a handle from the outbox returns no earlier result", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const echo = queue.task("echo", (_, n) => n).using({ id: "a" });
  serve();
  assert.equal(await (await echo.enqueue(1)).result(), 1);
  const database = { query: async () => ({ rows: [] }) };
  for (const replace of [false, true]) {
    const handle = await echo.using({ database, replace }).enqueue(2);
    await assert.rejects(handle.result(), { reason: "invalid_argument", message: /may name an earlier job/ });
  }
});
