import assert from "node:assert/strict";
import { test } from "node:test";
import { GiveUp } from "@almanacdb/client";
import { Events } from "@almanacdb/client/api/events";
import { RecordOutcome, Records, RecordsSignalResponseSchema } from "@almanacdb/client/api/records";
import { clientThrough, collect, rejection, respond, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();
const address = { id: "chat", key: "ann" };
const countRuns = async (queue) => (await collect(node.client.listEvents(queue.name, { state: "all" }))).length;
const late = () => respond(RecordsSignalResponseSchema, { outcome: RecordOutcome.LATE });

async function signalsOf(queue) {
  const event = { messageId: address.id, orderingKey: Buffer.from(address.key) };
  const request = { topic: queue.name, group: "workers", event, steps: true };
  const { record } = await node.client.call(Records.method.describe, request);
  return record.signals.map(({ value }) => JSON.parse(Buffer.from(value)));
}

/** Collects messages until one is "bye". */
async function talk(flow, ...messages) {
  while (messages.at(-1) !== "bye") messages.push((await flow.receive("message")).value);
  return messages;
}

function chatFixture(t, run = talk) {
  const context = fixture(t, node.client, { partitions: 8 });
  const { queue } = context;
  const through = async (intercept) => {
    const client = await clientThrough(t, node, intercept, { timeout: "3m" });
    return client.queue(queue.name).workflow("chat").using(address);
  };
  return { ...context, through, chat: queue.workflow("chat", run).using(address) };
}

test("signalOrStart reaches a workflow that is new, waiting or ended", async (t) => {
  const { chat, serve } = chatFixture(t);
  serve();
  const first = await chat.signalOrStart("message", "new", ["run 1"]);
  await awaitStatus(first, "snoozed");
  const same = await chat.signalOrStart("message", "bye", ["ignored"]);
  assert.deepEqual(await same.result(), ["run 1", "new", "bye"]);
  const next = await chat.signalOrStart("message", "bye", ["run 2"]);
  assert.deepEqual(await next.result(), ["run 2", "bye"]);
  assert.deepEqual([first.duplicate, same.duplicate, next.duplicate], [false, true, false]);
});

test("another group does not hold the ID of a finished workflow", async (t) => {
  const { queue, chat, serve } = chatFixture(t);
  await queue.sync();
  await node.client.createGroup(queue.name, "audit");
  serve();
  await (await chat.signalOrStart("message", "bye", [])).result();
  assert.equal((await chat.signalOrStart("message", "bye", [])).duplicate, false);
});

test("twenty concurrent callers start one run, and each signal is stored once", async (t) => {
  const { queue, through } = chatFixture(t);
  const numbers = [...Array(20).keys()];
  const chats = await Promise.all(numbers.map(() => through(({ forward }) => forward())));
  const handles = await Promise.all(chats.map((chat, i) => chat.signalOrStart("message", i, [])));
  assert.equal(handles.filter(({ duplicate }) => !duplicate).length, 1);
  assert.equal(await countRuns(queue), 1);
  assert.deepEqual(
    (await signalsOf(queue)).sort((a, b) => a - b),
    numbers,
  );
});

test("a workflow that ends between the enqueue and the signal is started again", async (t) => {
  const { chat, serve, through } = chatFixture(t);
  serve();
  const first = await chat.enqueue("run 1");
  let ended;
  const racing = await through(async ({ method, forward }) => {
    if (method !== "Signal") return forward();
    ended ??= first.sendSignal("message", "bye").then(() => first.result());
    await ended;
    return forward();
  });
  const next = await racing.signalOrStart("message", "bye", ["run 2"]);
  assert.deepEqual(await next.result(), ["run 2", "bye"]);
});

test("signalOrStart creates a deleted queue again", async (t) => {
  const { chat, queue } = chatFixture(t);
  await chat.signalOrStart("message", 1, []);
  await node.client.call(Events.method.deleteTopic, { name: queue.name });
  await chat.signalOrStart("message", 2, []);
  assert.deepEqual(await signalsOf(queue), [2]);
});

test("a dead workflow gets no signal, and a forced cancel frees its ID", async (t) => {
  const { chat, queue, serve } = chatFixture(t, (flow, broken) => (broken ? raise(new GiveUp("no")) : talk(flow)));
  serve();
  const dead = await chat.enqueue(true);
  await awaitStatus(dead, "dead");
  await assert.rejects(chat.signalOrStart("message", "lost", []), { reason: "workflow_dead", remedy: /force: true/ });
  assert.deepEqual(await signalsOf(queue), []);
  await dead.cancel({ force: true });
  assert.deepEqual(await (await chat.signalOrStart("message", "bye", [])).result(), ["bye"]);
});

test("a cancelling workflow gets no signal", async (t) => {
  const { chat, queue, serve } = chatFixture(t);
  const worker = serve();
  const handle = await chat.enqueue();
  await awaitStatus(handle, "snoozed");
  await worker.stop();
  await handle.cancel();
  await assert.rejects(chat.signalOrStart("message", "lost", []), { reason: "workflow_cancelling" });
  assert.deepEqual(await signalsOf(queue), []);
  serve();
  await awaitStatus(handle, "cancelled");
  assert.deepEqual(await (await chat.signalOrStart("message", "bye", [])).result(), ["bye"]);
});

test("a task with the workflow's ID does not drop a repeated signal silently", async (t) => {
  const { chat, queue } = chatFixture(t);
  await (await queue.task("t").using(address).enqueue()).sendSignal("message");
  await assert.rejects(chat.signalOrStart("message", 1, []), { reason: "invalid_argument", message: /another task/ });
});

test("the retry of a signal does not reach the successor of the run that has stored it", async (t) => {
  const { chat, queue, serve, through } = chatFixture(t);
  serve();
  const first = await chat.enqueue();
  let lost = false;
  const unlucky = await through(async ({ method, forward }) => {
    if (method !== "Signal" || lost) return forward();
    lost = true;
    await forward();
    await first.result();
    await chat.signalOrStart("message", "next", []);
    return undefined;
  });
  await unlucky.signalOrStart("message", "bye", []);
  assert.deepEqual([await countRuns(queue), await signalsOf(queue)], [2, ["next"]]);
});

test("a signal follows an enqueue whose response was lost", async (t) => {
  const { queue, through } = chatFixture(t);
  let publishes = 0;
  const chat = await through(async ({ method, forward }) => {
    const response = await forward();
    if (method !== "Publish") return response;
    publishes++;
    return publishes === 1 ? undefined : response;
  });
  await chat.signalOrStart("message", "once", []);
  assert.deepEqual([await countRuns(queue), await signalsOf(queue)], [1, ["once"]]);
});

test("a signal with an unknown outcome is reported, and not sent again", async (t) => {
  const { queue, through } = chatFixture(t);
  let signals = 0;
  const chat = await through(async ({ method, forward }) => {
    if (method !== "Signal") return forward();
    signals++;
    if (signals === 2) return rejection("not_found");
    const response = await forward();
    return signals === 1 ? undefined : response;
  });
  await assert.rejects(chat.signalOrStart("message", "once", []), { reason: "unknown_outcome" });
  assert.deepEqual(await signalsOf(queue), ["once"]);
});

test("the timeout and the abort signal end the repetition, and the wait for the queue", async (t) => {
  const { through } = chatFixture(t);
  let signals = 0;
  const chat = await through(({ method, forward }) => {
    if (method !== "Signal") return forward();
    signals++;
    return late();
  });
  await chat.enqueue();
  // On a slow machine, the time can run out during a request, whose error then has another reason.
  const reason = /deadline_exceeded|unavailable|unknown_outcome/;
  await assert.rejects(chat.signalOrStart("message", 1, [], { timeout: "1s" }), { reason });
  assert.ok(signals < 12, `${signals} signals were sent`);

  const abort = new AbortController();
  signals = 0;
  const call = chat.signalOrStart("message", 1, [], { signal: abort.signal });
  await until(() => signals >= 3);
  abort.abort();
  await assert.rejects(call, { reason: /cancelled|unknown_outcome/ });

  const stalled = await through(() => new Promise(() => {}));
  await assert.rejects(stalled.signalOrStart("message", 1, [], { timeout: 50 }), { reason: "deadline_exceeded" });
});

test("a signal that arrives while the last step runs restarts the workflow with its arguments", async (t) => {
  const { chat, queue, serve, errors } = chatFixture(t, async (flow, argument) => {
    const { value } = await flow.receive("message");
    await flow.step("last", async () => {
      if (value === "first") await chat.signalOrStart("message", "second", ["run 1"]);
    });
    return [argument, value];
  });
  serve();
  const handle = await chat.signalOrStart("message", "first", ["run 0"]);
  assert.deepEqual(await handle.result(), ["run 1", "second"]);
  assert.deepEqual([await countRuns(queue), errors], [1, []]);
  await assert.rejects(handle.sendSignal("message"), { reason: "invalid_argument", message: /has ended/ });
});

test("a workflow that never receives the signal is dead after its second run", async (t) => {
  const { chat, serve, errors } = chatFixture(t, () => "done");
  const handle = await chat.signalOrStart("message", "unread", []);
  serve();
  await assert.rejects(handle.result(), { status: "dead", message: /signalOrStart/ });
  await until(() => errors.length > 0);
  assert.match(errors[0].message, /signalOrStart/);
});

test("signalOrStart refuses arguments that no restart could have", async (t) => {
  const { chat } = chatFixture(t);
  await assert.rejects(chat.signalOrStart("message", 1, ["x".repeat(255 * 1024)]), { reason: "too_large" });
});

test("an invalid call of signalOrStart fails before anything is sent", async (t) => {
  const sent = [];
  const client = await clientThrough(t, node, ({ method }) => void sent.push(method));
  const queue = client.queue("unused");
  const anonymous = queue.workflow("w");
  const chat = anonymous.using(address);
  const database = { query: async (text) => sent.push(text) };
  const send = (workflow) => workflow.signalOrStart("message", 1, []);
  for (const [call, message] of [
    [() => send(anonymous), /needs an id/],
    [() => send(queue.task("t").using(address)), /needs a workflow/],
    [() => send(chat.using({ replace: true })), /replace/],
    [() => send(chat.using({ onlyIf: "a exists" })), /onlyIf/],
    [() => send(chat.using({ unique: "ever" })), /unique cannot be/],
    [() => send(chat.using({ database })), /transaction/],
    [() => client.transaction((tx) => send(chat.using({ tx }))), /transaction/],
    [() => chat.signalOrStart("message", 1), /array of arguments/],
    [() => chat.signalOrStart("", 1, []), /name/],
    [() => chat.signalOrStart("message", 1, [], { database }), /no option "database"/],
  ]) {
    await assert.rejects(call, { reason: "invalid_argument", message });
  }
  assert.deepEqual(sent, []);
});
