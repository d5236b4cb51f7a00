import assert from "node:assert/strict";
import { test } from "node:test";
import { Snooze } from "@almanacdb/client";
import { startDevNode } from "@almanacdb/client/testing";
import { collect, sharedNode } from "./support.mjs";
import { fixture } from "./workflow-support.mjs";

const node = sharedNode();
const duration = (text) => Temporal.Duration.from(text);
const instant = Temporal.Instant.from("2100-01-01T00:00:00Z");
const date = new Date(instant.epochMilliseconds);

test("a Temporal.Duration and its text are durations", () => {
  for (const [text, ms] of Object.entries({ PT90S: 90_000, P1W1DT1H: 694_800_000, "PT0.0001S": 1, "-PT3S": 0 })) {
    assert.equal(new Snooze(duration(text)).delay, ms);
    assert.equal(new Snooze(text).delay, ms);
  }
  for (const text of ["P1M", "P1Y"]) assert.throws(() => new Snooze(duration(text)), /no fixed length/);
  assert.throws(() => new Snooze(instant), /Temporal.Instant 2100.* is not a duration/);
  assert.throws(() => node.client.queue("q", { retention: duration("-PT1S") }), /not a duration/);
});

test("an instant and a zoned time are times, and a plain one is refused", async () => {
  const { client } = node;
  await client.createTopic("times", { retention: duration("PT6M"), timeout: duration("PT1M") });
  for (const at of [instant, instant.toZonedDateTimeISO("Asia/Tokyo"), instant.subtract({ nanoseconds: 1 })]) {
    assert.deepEqual((await client.publish("times", "", { at })).due, date);
  }
  assert.equal((await collect(client.listEvents("times", { from: instant }))).length, 3);
  assert.equal((await collect(client.listEvents("times", { to: instant }))).length, 0);
  await client.createGroup("times", "g", { start: Temporal.Now.instant() });
  const plain = Temporal.PlainDateTime.from("2100-01-01T09:00");
  await assert.rejects(client.publish("times", "", { at: plain }), { remedy: /toZonedDateTime/ });
});

test("a workflow waits for Temporal values, also if a step has returned them", async (t) => {
  const { client, advance, advanceJob, now, stop } = await startDevNode({ at: instant });
  t.after(stop);
  const hour = duration("PT1H");
  const zoned = instant.toZonedDateTimeISO("Europe/Berlin");
  const handle = await fixture(t, client).start(async (flow) => {
    await flow.sleepUntil("zoned", zoned.add(hour));
    await flow.sleepUntil("stored", await flow.step("time", () => zoned.add({ hours: 2 })));
    await flow.sleep("hour", hour);
    await flow.sleep("stored hour", await flow.step("duration", () => hour, { timeout: hour }));
    await flow.receive("never", { timeout: hour });
  });
  const hoursTo = (time) => Math.round((time - date) / 3_600_000);
  for (const hours of [2, 3, 4, 5]) assert.equal(hoursTo((await advanceJob(handle)).next), hours);
  assert.equal((await advanceJob(handle)).status, "succeeded");
  assert.equal(hoursTo(await advance(hour)), 6);
  await advance(zoned.add({ hours: 8 }));
  assert.equal(hoursTo(await now()), 8);
});

test("a Temporal argument needs a task that parses it", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const handler = (_job, { end }) => end.epochMilliseconds;
  const parse = ([{ end }]) => [{ end: Temporal.Instant.from(end) }];
  const parsing = queue.task("parsing", handler, { parse });
  serve();
  await assert.rejects(queue.task("plain", handler).enqueue({ end: instant }), /as text.*Temporal.Instant.from/);
  assert.equal(await (await parsing.enqueue({ end: instant })).result(), date.getTime());
  const reference = node.client.queue(queue.name).task("parsing");
  assert.equal(await (await reference.enqueue({ end: instant })).result(), date.getTime());
});
