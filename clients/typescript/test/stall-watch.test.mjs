import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

// The client keeps the clock that it finds when it is loaded. A worker would lose its jobs if that
// clock jumped, so this file tests the watch alone.
let time = 0;
performance.now = () => time;
const client = createRequire(import.meta.url).resolve("@almanacdb/client");
const { StallWatch } = createRequire(client)("./workflows/stalls.js");

test("a step that has run for ten minutes is reported once", { timeout: 60_000 }, async (t) => {
  const warnings = [];
  const watch = new StallWatch(
    () => undefined,
    ({ message }) => warnings.push(message),
  );
  t.after(() => watch.stop());
  watch.add("step first");
  watch.add("step ended");
  watch.delete("step ended");
  time = 1;
  watch.add("step second");
  for (const count of [1, 2]) {
    time = 599_999 + count;
    while (warnings.length < count) await sleep(10);
    assert.equal(warnings.length, count);
  }
  const expected = ["first", "second"].map((name) => `"step ${name}" has no time limit, and has run for ten minutes`);
  assert.deepEqual(warnings, expected);
});
