import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { inspect, promisify } from "node:util";
import { deferred, sharedNode } from "./support.mjs";

const node = sharedNode();

test("the client works under fake timers", async (t) => {
  const { client } = node;
  for (const name of ["setTimeout", "setInterval", "setImmediate"]) {
    t.mock.method(globalThis, name, () => assert.fail(`the client has called the global ${name}`));
  }
  await client.createTopic("fake");
  await client.publishMany("fake", [{ payload: 1 }, { payload: 2 }]);
  const [seen, done] = [[], deferred()];
  const worker = client.work("fake", "g", (job) => seen.push(job.json()) === 2 && done.resolve());
  await Promise.race([done.promise, worker.done]);
  await worker.stop();
  assert.deepEqual(seen.sort(), [1, 2]);
});

test("an error that cannot be printed fails only its job", async () => {
  const { client } = node;
  await client.createTopic("unprintable");
  const event = await client.publish("unprintable", "");
  const failed = deferred();
  const handler = () => Promise.reject({ [inspect.custom]: () => assert.fail() });
  const worker = client.work("unprintable", "g", handler, { onError: () => failed.resolve() });
  await failed.promise;
  await worker.stop();
  assert.ok(["retrying", "in_flight"].includes((await client.getEvent("unprintable", event)).groups.g));
});

test("calls work if the timers were faked before the import", async () => {
  const script = `
    (await import("node:test")).mock.timers.enable();
    const { Almanac } = await import("@almanacdb/client");
    await new Almanac({ endpoints: ["${node.endpoint}"] }).put("early fakes", "works");
    process.exit();`;
  await promisify(execFile)(process.execPath, ["--input-type=module", "-e", script]);
  assert.equal((await node.client.get("early fakes")).text(), "works");
});

test("the unhandled error of a step does not end the process, but another rejection does", async () => {
  await node.client.createTopic("unhandled");
  await node.client.publish("unhandled", "");
  const script = `
    const { Almanac } = await import("@almanacdb/client");
    const client = new Almanac({ endpoints: ["${node.endpoint}"] });
    const fail = () => Promise.reject(new Error("of a step"));
    client.work("unhandled", "g", async (job) => {
      const [ann, bob] = ["ann", "bob"].map(async (name) => await job.step(name, fail));
      await bob.catch(() => client.get("cleanup"));
      await ann.catch(() => client.get("cleanup"));
      Promise.reject(new Error("a real one"));
    }, { onError() {} });`;
  const { stderr } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", script]).catch((e) => e);
  assert.match(stderr, /Error: a real one/);
  assert.doesNotMatch(stderr, /of a step|PromiseRejectionHandledWarning/);
});

for (const [topic, run, want] of [
  ["lost", '() => client.cancel("lost", { id: "j" })', "job_lost"],
  ["failed", '() => Promise.reject(new Error("smtp"))', "smtp"],
  ["primitive", '() => Promise.reject("text")', "text"],
]) {
  test(`a branch that is awaited late does not end the process: ${topic}`, async () => {
    await node.client.createTopic(topic);
    await node.client.publish(topic, "", { id: "j" });
    const script = `
      const { Almanac } = await import("@almanacdb/client");
      const client = new Almanac({ endpoints: ["${node.endpoint}"] });
      client.work("${topic}", "g", async (job) => {
        const step = job.step("a", ${run});
        const branch = (async () => await step)();
        await step.catch(() => client.get("cleanup"));
        await branch.catch((error) => console.log(error.reason ?? error.message));
        process.exit();
      });`;
    const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", script]);
    assert.equal(stdout.trim(), want);
  });
}
