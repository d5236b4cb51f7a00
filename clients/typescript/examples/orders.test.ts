import assert from "node:assert/strict";
import { test } from "node:test";
import { startDevNode } from "@almanacdb/client/testing";
import { handleTimeouts, pay, place } from "./orders.js";

test("an unpaid order is reminded and then cancelled", async () => {
  await using node = await startDevNode();
  const almanac = node.client;
  await handleTimeouts(almanac);
  await place(almanac, "orders/1");
  await place(almanac, "orders/2");
  await pay(almanac, "orders/2");

  // Advancing does not wait for the worker, so the test watches for its effects.
  const changes = almanac.watch({ prefix: "orders/" }, { fromRevision: (await almanac.revision()) + 1n });
  for (const [time, state] of [
    ["1d", "reminded"],
    ["2d", "cancelled"],
  ] as const) {
    await node.advance(time);
    const { value: change } = await changes.next();
    assert.deepEqual([change?.key, change?.text()], ["orders/1", state]);
  }
  await changes.return();

  await assert.rejects(pay(almanac, "orders/1"), /cannot be paid/);
  assert.equal((await almanac.get("orders/2"))?.text(), "paid");
});
