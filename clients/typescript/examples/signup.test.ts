import assert from "node:assert/strict";
import { test } from "node:test";
import { startDevNode } from "@almanacdb/client/testing";
import { onboard } from "./signup.js";

for (const state of ["active", "expired"]) {
  test(`a signup creates one account, which becomes ${state}`, async () => {
    await using node = await startDevNode();
    const almanac = node.client;
    let accounts = 0;
    await onboard(almanac, async () => ({ id: ++accounts }));
    const signup = await almanac.publish("signups", { email: "ann@example.com" });

    await node.advanceJob("signups", "onboard", signup); // skips the sleep
    if (state === "active") await almanac.sendSignal("signups", signup, "confirmed", { plan: "pro" });
    else await node.advanceJob("signups", "onboard", signup); // skips to the timeout

    assert.equal(await almanac.result("signups", "onboard", signup), 1);
    assert.equal((await almanac.get("accounts/1"))?.text(), state);
  });
}
