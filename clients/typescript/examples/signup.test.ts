import assert from "node:assert/strict";
import { test } from "node:test";
import { startDevNode } from "@almanacdb/client/testing";
import { declareSignup } from "./signup.js";

for (const state of ["active", "expired"]) {
  test(`a signup creates one account, which becomes ${state}`, async () => {
    await using node = await startDevNode();
    const almanac = node.client;
    let accounts = 0;
    const queue = almanac.queue("signups");
    const signup = declareSignup(queue, async () => ({ id: ++accounts }));
    almanac.serve([queue]);
    const handle = await signup.enqueue({ email: "ann@example.com" });

    await node.advanceJob(handle); // skips the sleep
    if (state === "active") await handle.sendSignal("confirmed");
    else await node.advanceJob(handle); // skips to the timeout

    assert.equal(await handle.result(), 1);
    assert.equal((await almanac.get("accounts/1"))?.text(), state);
  });
}
