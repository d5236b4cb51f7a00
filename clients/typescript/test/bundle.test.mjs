import assert from "node:assert/strict";
import { exec, execFile } from "node:child_process";
import { copyFile, mkdtemp, readFile, rm, symlink } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { sharedNode } from "./support.mjs";

const node = sharedNode();

for (const bundle of ["bundle.cjs", "bundle.mjs"]) {
  test(`the README's ${bundle} runs a workflow without node_modules`, async (t) => {
    const lines = (await readFile("README.md", "utf8")).replaceAll("\\\n", "").split("\n");
    const command = lines.find((line) => line.includes(`--outfile=${bundle}`));
    const cwd = await mkdtemp(join(tmpdir(), "almanac-bundle-"));
    t.after(() => rm(cwd, { recursive: true }));
    await copyFile("test/bundled-app.mjs", join(cwd, "app.mjs"));
    await symlink(resolve("node_modules"), join(cwd, "node_modules"));
    await promisify(exec)(`${command} --minify`, { cwd });
    await rm(join(cwd, "node_modules"));

    const { stdout } = await promisify(execFile)(process.execPath, [bundle, node.endpoint, bundle], { cwd });
    assert.equal(stdout, "GiveUp\n");
  });
}
