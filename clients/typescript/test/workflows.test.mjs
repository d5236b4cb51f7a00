import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { GiveUp, Snooze } from "@almanacdb/client";
import { aborted, deferred, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise, retryDeadJob } from "./workflow-support.mjs";

const node = sharedNode();
const once = { attempts: 1 };

const retryDead = (handle, message) => retryDeadJob(node.client, handle, message);

describe("a workflow", { concurrency: true }, () => {
  test("counts the failures of each step in one entry, and catches the last", async (t) => {
    class Declined extends Error {}
    const { start, log, history } = fixture(t, node.client);
    const charge = (key) => raise(log.push(key) === 2 ? new Snooze(1) : new Declined("no funds"));
    const body = (flow) =>
      flow.step("charge", charge).catch((error) => [error.name, error.step, error.type, error.message]);
    const handle = await start(body, { attempts: 4 });
    assert.deepEqual(await handle.result(), ["StepError", "charge", "Declined", "no funds"]);
    assert.deepEqual(log, Array(5).fill(log[0]));
    const [, retrying, last] = await history(handle);
    assert.deepEqual(retrying, { version: 1, retrying: { "step charge": 0 } });
    assert.equal(last.outcomes[0].attempts, 4);
  });

  for (const kind of ["step", "transaction"]) {
    test(`runs a ${kind} in the asynchronous context of its call`, async (t) => {
      const tenant = new AsyncLocalStorage();
      const bill = (flow, name) =>
        tenant.run(name, () => flow[kind](name, () => sleep(1).then(() => tenant.getStore())));
      const handle = await fixture(t, node.client).start((flow) => Promise.all([bill(flow, "a"), bill(flow, "b")]));
      assert.deepEqual(await handle.result(), ["a", "b"]);
    });
  }

  test("survives a rejection that it awaits later, and dies of one that it never awaits", async (t) => {
    const handle = await fixture(t, node.client).start(async (flow) => {
      const branch = async (name) => await flow.step(name, () => raise(name), once);
      const later = branch("later");
      await flow.sleep("gap", 1); // A handled failure would excuse a step that began with it.
      void branch("never");
      await flow.sleep("pause", 1);
      return later.catch(({ message }) => message);
    });
    await assert.rejects(handle.result(), { status: "dead", message: /without awaiting "step never"/ });
  });

  test("repeats an uncaught failure when it is retried, and continues the other branches", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    let failures = 0;
    const ended = deferred();
    // The first three steps share an entry, and the last one finishes after the function's end.
    const run = async (name) => {
      if (name === "b" && failures++ < 2) throw new GiveUp("broken");
      if (name === "d") await ended.promise;
      log.push(name);
    };
    const branch = async (flow, name) => {
      await flow.step(name, () => run(name));
      await logStep(flow, `${name}2`);
      return name;
    };
    const handle = await start((flow) =>
      Promise.all([..."abcd"].map((name) => branch(flow, name))).finally(ended.resolve),
    );
    await retryDead(handle, /broken \(in step "b"\)/);
    await retryDead(handle, /broken \(in step "b"\)/);
    await handle.result();
    assert.deepEqual(log.sort(), ["a", "a2", "b", "b2", "c", "c2", "d", "d2"]);
  });

  test("keeps a compensated failure when it is retried", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    const ship = () => raise(log.push("ship"));
    const handle = await start((flow) => flow.step("ship", ship, once).finally(() => logStep(flow, "refund")));
    await retryDead(handle, /permanent/);
    await assert.rejects(handle.result(), /permanent/);
    assert.deepEqual(log, ["ship", "refund"]);
  });

  test("dies with the type of the original error", async (t) => {
    class OutOfStock extends Error {}
    const reserve = () => raise(new OutOfStock("none left"));
    const inStep = await fixture(t, node.client).start((flow) => flow.step("reserve", reserve, once));
    await assert.rejects(inStep.result(), /^.*OutOfStock: none left \(in step "reserve"\)/);
    const outside = await fixture(t, node.client).start(reserve);
    await assert.rejects(outside.result(), /^.*OutOfStock: none left\n +at .*reserve/);
  });

  test("sleeps until a date that a step has returned, but guesses no other text", async (t) => {
    const { start, history } = fixture(t, node.client);
    const date = new Date("2200-01-01");
    const handle = await start(async (flow) => flow.sleepUntil("due", await flow.step("date", () => date)));
    await until(async () => (await history(handle))[2]?.began[0].until === date.getTime());
    const vague = await fixture(t, node.client).start((flow) => flow.sleepUntil("due", "5"));
    await assert.rejects(vague.result(), /new Date/);
  });

  const enqueues = {
    enqueue: (task) => task.enqueue(),
    enqueueMany: (task) => task.enqueueMany([[]]),
    signalOrStart: (task) => task.using({ id: "x" }).signalOrStart("go", 1, []),
  };
  for (const [method, enqueue] of Object.entries(enqueues)) {
    test(`dies of ${method} outside a step, and continues with corrected code`, async (t) => {
      const { start } = fixture(t, node.client);
      const other = fixture(t, node.client).queue;
      const task = other.workflow("mail");
      await other.sync();
      let mail = () => enqueue(task).catch(() => {});
      const handle = await start((flow) => flow.step("first", () => {}).then(() => mail(flow)));
      await awaitStatus(handle, "dead");
      assert.equal(await other.jobs.count({ state: "ready" }), 0);
      mail = (flow) => flow.step("mail", () => enqueue(task));
      await retryDead(handle, /enqueues "mail" outside a step.*flow.step/);
      await handle.result();
      assert.equal(await other.jobs.count({ state: "ready" }), 1);
    });
  }

  const rivals = { timer: (flow) => flow.sleep("stop", 50), step: (flow) => flow.step("stop", () => {}) };
  for (const [kind, rival] of Object.entries(rivals)) {
    test(`sees the end of a ${kind} during a loop of transactions`, async (t) => {
      const handle = await fixture(t, node.client).start((flow) => {
        const work = async () => {
          for (let i = 0; i < 100; i++) await flow.transaction(`part ${i}`, () => sleep(50));
          return "work";
        };
        return Promise.race([work(), rival(flow).then(() => "stop")]);
      });
      assert.equal(await handle.result(), "stop");
    });
  }

  test("fails after an unguarded deploy, and continues after a guarded one", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    let wantsReceipt = () => false;
    const handle = await start(async (flow) => {
      for (const month of [0, 1]) {
        if (wantsReceipt(flow)) await logStep(flow, `receipt ${month}`).catch(() => log.push("caught"));
        await flow.receive("next");
      }
    }, once);
    await awaitStatus(handle, "snoozed");
    wantsReceipt = () => true;
    await handle.sendSignal("next");
    await awaitStatus(handle, "dead");
    wantsReceipt = (flow) => flow.changed("receipts");
    await retryDead(handle, /"step receipt 0" is new/);
    await awaitStatus(handle, "snoozed");
    await handle.sendSignal("next");
    await handle.result();
    assert.deepEqual(log, ["receipt 1"]);
  });

  for (const [name, deployed] of Object.entries({ ends: () => {}, waits: (flow) => flow.receive("go") })) {
    test(`fails if it ${name} without a call of its history`, async (t) => {
      let body = (flow) => flow.step("removed", () => {}).then(() => flow.receive("go"));
      const handle = await fixture(t, node.client).start((flow) => body(flow), once);
      await awaitStatus(handle, "snoozed");
      body = deployed;
      await handle.sendSignal("go");
      await assert.rejects(handle.result(), /does not reach "step removed"/);
    });
  }

  test("keeps both old and new jobs after a forgotten guard, with the manual's condition", async (t) => {
    const { queue, serve, log, logStep } = fixture(t, node.client);
    let mails = () => false;
    const trial = queue.workflow("trial", async (flow) => {
      if (mails(flow)) await logStep(flow, "mail");
      await flow.receive("end");
    });
    serve();
    const old = await trial.enqueue();
    await awaitStatus(old, "snoozed");
    mails = () => true;
    const unguardedFrom = new Date(Date.now() + 100);
    const unguardedUntil = new Date(unguardedFrom.getTime() + 3_600_000);
    const recent = await trial.using({ at: unguardedFrom }).enqueue();
    await awaitStatus(recent, "snoozed");
    mails = (flow) => flow.changed("mail") || (flow.due >= unguardedFrom && flow.due < unguardedUntil);
    for (const handle of [old, recent]) await handle.sendSignal("end").then(() => handle.result());
    assert.deepEqual(log, ["mail"]);
  });

  for (const [name, last] of Object.entries({ call: (flow) => flow.step("late", () => 7), end: () => 7 })) {
    test(`wakes for a late ${name}`, async (t) => {
      const gate = deferred();
      const handle = await fixture(t, node.client).start(async (flow) => {
        void flow.receive("never");
        await gate.promise;
        await sleep(50);
        return last(flow);
      });
      await awaitStatus(handle, "snoozed");
      gate.resolve();
      assert.equal(await handle.result(), 7);
    });
  }

  test("dies of late misuse, and continues with corrected code", async (t) => {
    const gate = deferred();
    let name = "taken";
    const handle = await fixture(t, node.client).start(async (flow) => {
      void flow.sleep("taken", "1d").then(() => {});
      await gate.promise;
      await sleep(50);
      await flow.sleep(name, 1);
    }, once);
    await awaitStatus(handle, "snoozed");
    gate.resolve();
    await awaitStatus(handle, "dead");
    name = "free";
    await retryDead(handle, /used twice.*the item's ID or number/);
    await handle.result();
  });

  test("names the error that has ended its replay", async (t) => {
    const { start, log } = fixture(t, node.client);
    const handle = await start(
      (flow) => (log.push("run") > 1 ? raise(new TypeError("bug")) : flow.receive("go")),
      once,
    );
    await awaitStatus(handle, "snoozed");
    await handle.sendSignal("go");
    await assert.rejects(handle.result(), /does not reach "receive go 0", because it throws TypeError: bug/);
  });

  test("hands its unread signals to a successor", async (t) => {
    const { queue, serve } = fixture(t, node.client);
    const chat = queue.workflow("chat", async (flow, inherited) => {
      if (inherited) return inherited;
      const unread = [];
      for (;;) {
        const signal = await flow.receive("message", { timeout: 0 });
        if (!signal) return flow.step("successor", () => chat.using({ id: "next" }).enqueue(unread));
        unread.push(signal.value);
      }
    });
    const handle = await chat.enqueue();
    for (const value of [1, 2]) await handle.sendSignal("message", value);
    serve();
    assert.deepEqual(await node.client.taskHandle(await handle.result()).result(), [1, 2]);
  });

  test("may await other things between its calls, but dies of a step that it has not awaited", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    let finish = (flow) => ["a", "b"].forEach(async (name) => await logStep(flow, name));
    const handle = await start(async (flow) => {
      await sleep(10);
      await flow.sleep("pause", 1);
      await sleep(10);
      await logStep(flow, "awaited");
      await finish(flow);
    });
    await awaitStatus(handle, "dead");
    assert.deepEqual(log, ["awaited"]);
    finish = (flow) => Promise.all(["a", "b"].map((name) => logStep(flow, name)));
    await retryDead(handle, /without awaiting "step a"/);
    await handle.result();
    assert.deepEqual(log, ["awaited", "a", "b"]);
  });

  test("sees timers and signals while a step runs", async (t) => {
    const [running, gate] = [deferred(), deferred()];
    const handle = await fixture(t, node.client).start(async (flow) => {
      const slow = flow.step("slow", () => gate.promise);
      await flow.sleep("short", 30).then(running.resolve);
      gate.resolve(await flow.receive("go"));
      return slow;
    });
    await running.promise;
    await handle.sendSignal("go", 1);
    assert.deepEqual(await handle.result(), { name: "go", value: 1 });
  });

  for (const kind of ["step", "transaction"]) {
    test(`can compensate for a ${kind} that ignores the time limit`, async (t) => {
      const { queue, serve, log, errors } = fixture(t, node.client);
      const gate = deferred();
      const compensate = ({ message }) => {
        log.push("caught");
        gate.resolve();
        return message;
      };
      const body = (flow) => flow[kind]("hang", () => gate.promise, once).catch(compensate);
      const workflow = queue.workflow("w", body, { timeout: "1s" });
      const logFailures = ({ job }, next) => {
        log.push(job.failures);
        return next();
      };
      serve({ middleware: [logFailures] });
      assert.match(await (await workflow.enqueue()).result(), /time limit/);
      assert.equal(log[log.indexOf("caught") + 1], 0, "the step has failed, but not the job");
      assert.equal(errors[0].reason, "job_timeout");
    });
  }

  test("leaves a stopping worker after its running step", async (t) => {
    const { queue, serve, log, logStep } = fixture(t, node.client);
    const workflow = queue.workflow("w", async (flow) => {
      await flow.step("stop", () => worker.stop().then(() => log.push("stop")));
      await logStep(flow, "next");
    });
    const worker = serve();
    const handle = await workflow.enqueue();
    await worker.done;
    assert.deepEqual(log, ["stop"]);
    serve();
    await handle.result();
    assert.deepEqual(log, ["stop", "next"]);
  });

  test("does not count a step that a stop has interrupted", async (t) => {
    const { queue, serve, log } = fixture(t, node.client);
    const run = (signal) => log.push("run") > 1 || aborted(signal).then(() => raise(signal.reason));
    const workflow = queue.workflow("w", (flow) => flow.step("slow", () => run(flow.signal), once));
    const worker = serve();
    const handle = await workflow.enqueue();
    await until(() => log.length > 0);
    await worker.stop({ timeout: 0 });
    serve();
    assert.equal(await handle.result(), true);
  });

  test("cleans up after its children, and shows that it is cancelling", async (t) => {
    const { queue, start, log, logStep } = fixture(t, node.client);
    const cleanUp = (flow, name) => logStep(flow, name, { cancellable: false });
    const [started, done] = [deferred(), deferred()];
    const child = queue.workflow("child", async (flow) => {
      await flow.step("start", started.resolve);
      await flow.receive("never").finally(() => cleanUp(flow, "child"));
    });
    const handle = await start(async (flow) => {
      try {
        await Promise.any([flow.runAll("all", child, [[]])]);
      } finally {
        await cleanUp(flow, "parent");
        await flow.step("finish", () => done.promise, { cancellable: false });
      }
    });
    await started.promise;
    await handle.cancel();
    await until(() => log.length === 2);
    assert.equal((await handle.state()).cancelling, true);
    done.resolve();
    await assert.rejects(handle.result(), { status: "cancelled" });
    assert.deepEqual(log, ["child", "parent"]);
  });

  test("does not clean up after a forced cancel", async (t) => {
    const handle = await fixture(t, node.client).start((flow) => flow.receive("never").catch(() => "cleaned"));
    await awaitStatus(handle, "snoozed");
    await assert.rejects(handle.cancel({ force: true, database: { query() {} } }), /no option "force"/);
    await handle.cancel({ force: true });
    await assert.rejects(handle.result(), { status: "cancelled" });
  });

  const misuses = [
    [/"step a" is used twice/, (flow) => Promise.all([flow.step("a", Date.now), flow.step("a", Date.now)])],
    [/"receive a 0" is still open/, (flow) => Promise.race([flow.receive("a"), flow.receive(["b", "a"])])],
    [/"b" is inside the step "a"/, (flow) => flow.step("a", () => flow.sleep("b", 1))],
    [/"b" is inside the step "t"/, (flow) => flow.transaction("t", () => flow.changed("b"))],
    [/from 1 to 36/, (flow) => flow.step("a", Date.now, { attempts: 37 })],
    [/no option "retries"/, (flow) => flow.step("a", Date.now, { retries: 1 })],
    [/not a duration/, (flow) => flow.sleep("1d")],
    [/"step a" cannot be stored/, (flow) => flow.step("a", () => 1n)],
    [/"transaction a" needs \d+ bytes/, (flow) => flow.transaction("a", () => "x".repeat(256 * 1024 - 2))],
    [/options of receive must be an object/, (flow) => flow.receive("a", Temporal.Duration.from("PT1S"))],
    [/sleep takes no options/, (flow) => flow.sleep("a", 1, { cancellable: false })],
    [/runAll needs a list.*await/, (flow, task) => flow.runAll("a", task, Promise.resolve([[]]))],
    [/runAll needs a list.*fromAsync/, (flow, task) => flow.runAll("a", task, ReadableStream.from([[]]))],
    [/must have no id/, (flow, task) => flow.runAll("a", task.using({ id: "x" }), [[]])],
    [/parent's ordering key/, (flow, task) => flow.runAll("a", task.using({ key: flow.key }), [[]])],
  ];
  for (const [message, misuse] of misuses) {
    test(`dies at once of misuse: ${message.source}`, async (t) => {
      const { queue, serve, log } = fixture(t, node.client, { ordered: true });
      const workflow = queue.workflow("w", (flow) => {
        log.push("run");
        return misuse(flow, workflow).catch(() => log.push("caught"));
      });
      serve();
      const handle = await workflow.using({ key: "k" }).enqueue();
      await assert.rejects(handle.result(), { status: "dead", message });
      assert.deepEqual(log, ["run"]);
    });
  }

  test("is not ended by a middleware that swallows errors", async (t) => {
    const { queue, serve, log } = fixture(t, node.client);
    const workflow = queue.workflow("w", async (flow) => {
      await flow.step("flaky", () => log.length > 0 || raise(new RangeError()));
      flow.progress("waiting");
      return (await flow.receive("go")).name;
    });
    serve({
      middleware: [({ task, workflow }, next) => next().catch(({ name }) => log.push(`${task} ${workflow} ${name}`))],
    });
    const handle = await workflow.enqueue();
    await awaitStatus(handle, "snoozed");
    assert.equal((await handle.state()).progress, "waiting");
    await handle.sendSignal("go");
    assert.equal(await handle.result(), "go");
    assert.deepEqual(log, ["w true RangeError", "w true Suspension"]);
  });

  test("shares its name and its schedule with a task", async (t) => {
    const { queue, start } = fixture(t, node.client);
    const rule = { cron: "@yearly" };
    const earlier = node.client.queue(queue.name, { partitions: 1 });
    earlier.task("w", rule);
    await earlier.sync();
    assert.throws(() => earlier.workflow("w", rule), /must not both have a rule/);
    assert.throws(() => earlier.task("almanac.workflow/w"), /reserved/);

    const task = queue.task("w", () => "task");
    assert.equal(await (await start(() => "workflow", rule)).result(), "workflow");
    assert.equal(await (await task.enqueue()).result(), "task");
    await queue.sync();
    const { definition } = await node.client.getSchedule(queue.name, "task.w");
    assert.equal(`${Buffer.from(definition.headers.task)}`, "almanac.workflow/w");
  });
});

test("advanceJob skips the waits of a workflow, a year at a time", async (t) => {
  const renewal = new Date((await node.now()).getTime() + 400 * 86_400_000);
  const handle = await fixture(t, node.client).start(async (flow) => {
    await flow.sleepUntil("renewal", renewal);
    return (await flow.receive("paid", { timeout: "7d" })) ?? "unpaid";
  });
  assert.deepEqual((await node.advanceJob(handle)).next, renewal);
  assert.equal((await node.advanceJob(handle)).status, "snoozed");
  assert.equal((await node.advanceJob(handle)).result, "unpaid");
});
