import assert from "node:assert/strict";
import { test } from "node:test";
import { sharedNode, until } from "./support.mjs";
import { fixture } from "./workflow-support.mjs";

const node = sharedNode();

for (const fails of [false, true]) {
  test(`the newest job waits for a replaced attempt that ${fails ? "fails" : "succeeds"}`, async (t) => {
    const { queue, log, serve } = fixture(t, node.client);
    const gate = Promise.withResolvers();
    const other = queue.task("other", () => {});
    const sync = queue.task("sync", async (job, n) => {
      log.push(`start ${n}`);
      await gate.promise;
      log.push(`end ${n}, aborted: ${job.signal.aborted}`);
      if (fails && n === 1) throw new Error("broken");
      return n;
    });
    const change = (n) => sync.using({ id: "user-17", replace: true }).enqueue(n);
    serve();
    const first = await change(1);
    await until(() => log.length > 0);
    await change(2);
    await change(3);
    await (await other.enqueue()).result();
    gate.resolve();
    assert.equal(await first.result(), 3);
    assert.deepEqual(log, ["start 1", "end 1, aborted: false", "start 3", "end 3, aborted: false"]);
  });
}
