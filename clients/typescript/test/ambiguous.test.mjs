import assert from "node:assert/strict";
import { test } from "node:test";
import { sharedNode } from "./support.mjs";

const node = sharedNode();

test("an option that keeps data refuses minutes that may mean months", async () => {
  const { client } = node;
  const refusal = { reason: "invalid_argument", remedy: 'write "6min" for minutes, or "186d" for months' };
  for (const option of ["retention", "deadRetention", "dedupWindow"]) {
    assert.throws(() => client.queue("q", { [option]: "6m" }), refusal);
  }
  await assert.rejects(client.createTopic("t", { retention: "6m" }), refusal);
  await assert.rejects(client.createTopic("t", { dedupWindow: "6m" }), refusal);
  await assert.rejects(client.createTopic("t", { retention: "6m15d" }), /ambiguous/);

  await client.createTopic("t", { retention: "6min", dedupWindow: "1h30m" });
  await assert.rejects(client.createGroup("t", "g", { deadRetention: "6m" }), refusal);
  await client.createGroup("t", "g", { ackDeadline: "5m", deadRetention: "6m30s" });
  await client.publish("t", "x", { delay: "5m" });
});

test("a task refuses numbered weekdays from Quartz", () => {
  const queue = node.client.queue("cron");
  const declare = (cron) => queue.task(cron, () => {}, { cron });
  for (const [cron, remedy] of [
    ["0 0 9 ? * 2", "write mon if the rule is from Quartz, and otherwise tue"],
    ["0 0 9 ? * 2-6 *", "write mon-fri if the rule is from Quartz, and otherwise tue-sat"],
    ["0 9 ? * 7#3", "write sat#3 if the rule is from Quartz, and otherwise sun#3"],
  ]) {
    assert.throws(() => declare(cron), { reason: "invalid_argument", remedy });
  }
  for (const cron of ["0 0 9 ? * mon#2", "0 0 9 ? * 0-4", "0 0 9 ? * */2", "0 9 * * 2", "0 0 9 2 * ?"]) declare(cron);
});

test("a condition cannot order a value against a bare number", async () => {
  const { client } = node;
  await client.put("debt", "0120");
  await assert.rejects(client.put("alert", "x", { onlyIf: "debt value > 50" }), /compare as text/);
  await client.put("alert", "x", { onlyIf: 'debt value > "0050"' });
});
