import assert from "node:assert/strict";
import { test } from "node:test";
import { sharedNode } from "./support.mjs";
import { fixture } from "./workflow-support.mjs";

const node = sharedNode();

for (const inTransaction of [false, true]) {
  test(`a step enqueues again after it has undone its enqueue, in a transaction: ${inTransaction}`, async (t) => {
    const { client } = node;
    const { queue, serve } = fixture(t, client);
    const pay = queue.task("pay").using({ id: "pay", delay: "1d" });
    const duplicates = [];
    const book = async () => {
      const handle = await pay.enqueue();
      duplicates.push(handle.duplicate);
      if (duplicates.length > 1) return;
      await (inTransaction ? client.transaction((tx) => tx.cancel(queue.name, handle)) : handle.cancel());
      throw new Error("the rest of the step has failed");
    };
    const parent = queue.task("parent", (job) => job.step("book", book), { backoff: 10 });
    serve();
    await (await parent.enqueue()).result();
    assert.deepEqual(duplicates, [false, false]);
    assert.equal(await client.cancel(queue.name, { id: "pay" }), "cancelled");
  });
}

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
