import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";
import { startDevNode } from "@almanacdb/client/testing";

/** Runs a program that must end by itself, and returns its output. */
async function run(t, program) {
  const node = await startDevNode();
  t.after(node.stop);
  const { stdout, stderr } = await promisify(execFile)(process.execPath, [program, node.endpoint]);
  assert.equal(stderr, "");
  return stdout;
}

test("the guides' examples print what their comments say", async (t) => {
  const outputs = await Promise.all([run(t, "tasks.js"), run(t, "workflows.js")]);
  assert.deepEqual(outputs, ["greeted 17\npending\n", "keep\nsucceeded\n"]);
});

test("the README's examples run, and the program ends by itself", async (t) => {
  const stdout = await run(t, "readme.js");
  for (const line of [
    /^published /m,
    /^digest /m,
    /^carts\/7 deleted$/m,
    /^account 17$/m,
    /^Hello, Ann!$/m,
    /^resized 2$/m,
    /^open$/m,
    /^compare_failed /m,
    /^succeeded 2030-01-15/m,
  ]) {
    assert.match(stdout, line);
  }
});
