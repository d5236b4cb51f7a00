import assert from "node:assert/strict";
import { test } from "node:test";
import { AlmanacError } from "@almanacdb/client";

// This file compiles to CommonJS.
test("require and import load the same classes", async () => {
  assert.equal((await import("@almanacdb/client")).AlmanacError, AlmanacError);
});
