import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdirSync, mkdtempDisposableSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

const releasedApi = `export declare class Job {
    #private;
    sleep(name: string, options: {
        timeout: number;
    }): void;
    step(name: string): void;
}
export declare class Flow {
    sleep(name: string): void;
    readonly job: Job;
}
export type Options = {
    delay?: number;
};
export interface Child {
    payload: string;
}
`;

const withoutJobSleep = releasedApi.replace(/ {4}sleep[^}]*\}\): void;\n/, "");
const withoutFlowSleep = releasedApi.replace("    sleep(name: string): void;\n", "");
const withoutChild = releasedApi.replace(/export interface Child[^}]*\}\n/, "");
const withoutOption = releasedApi.replace("    delay?: number;\n", "");
const withChangedStep = releasedApi.replace("step(name: string)", "step(name: number)");

/** Compares an API with the released one, and returns the exit status. */
function check(api, changelog) {
  const { path, remove } = mkdtempDisposableSync(join(tmpdir(), "almanac-api-"));
  for (const [name, declarations] of Object.entries({ old: releasedApi, new: api })) {
    mkdirSync(join(path, name, "dist"), { recursive: true });
    writeFileSync(join(path, name, "package.json"), '{"version": "1.2.0"}');
    writeFileSync(join(path, name, "dist/index.d.ts"), declarations);
    writeFileSync(join(path, name, "dist/testing.d.ts"), "export interface DevNode {}\n");
  }
  writeFileSync(join(path, "changelog"), changelog);
  const paths = ["old", "new", "changelog", "output"].map((name) => join(path, name));
  const { status } = spawnSync(process.execPath, [join(import.meta.dirname, "check-api.mjs"), ...paths]);
  remove();
  return status;
}

const section = (text) => `### Upgrading from 1.2.0\n\n#### 1. A step\n\n${text}\n`;

for (const [change, api, name] of [
  ["a removed method", withoutJobSleep, "job.sleep"],
  ["a changed method", withChangedStep, "Job.step"],
  ["a removed option", withoutOption, "Options.delay"],
  ["a removed type", withoutChild, "Child"],
]) {
  test(`the API check accepts ${change} only if the changelog names it`, () => {
    assert.equal(check(api, section(`| use \`${name}\` | Stop. |`)), 0);
    assert.equal(check(api, section(`| use ${name} | Stop. |`)), 1);
  });
}

test("the API check ignores other sections, and members of other types", () => {
  assert.equal(check(withoutJobSleep, `${section("")}### Upgrading from 1.1.0\n\n\`job.sleep\`\n`), 1);
  assert.equal(check(withoutFlowSleep, section("`job.sleep` and `sleep`")), 1);
});
