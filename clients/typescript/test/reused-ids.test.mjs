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
