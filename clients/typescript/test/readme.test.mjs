import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";
import { startDevNode } from "@almanacdb/client/testing";

test("the README's examples run, and the program ends by itself", async (t) => {
  const node = await startDevNode();
  t.after(node.stop);
  const { stdout, stderr } = await promisify(execFile)(process.execPath, ["readme.js", node.endpoint]);
  assert.equal(stderr, "");
  for (const line of [
    /^published /m,
    /^digest /m,
    /^carts\/7 deleted$/m,
    /^account 17$/m,
    /^Hello, Ann!$/m,
    /^resized 2$/m,
    /^open$/m,
    /^compare_failed /m,
    /^expired 2030-01-15/m,
  ]) {
    assert.match(stdout, line);
  }
});
