import assert from "node:assert/strict";
import { test } from "node:test";
import { sharedNode } from "./support.mjs";
import { fixture } from "./workflow-support.mjs";

const node = sharedNode();

/**
 * Runs a workflow, and returns its result. Its `send(value)` returns once a receive that is open has
 * taken the new signal. The second sleep suspends the job, so the function continues in a replay.
 */
async function resultOf(t, body) {
  const { queue, serve, errors } = fixture(t, node.client);
  const send = async (flow, value) => {
    await flow.step(`send ${value}`, async () => void (await chat.signalOrStart("m", value, ["restarted"])));
    await flow.sleep(`after ${value}`, 1);
    await flow.sleep(`replay after ${value}`, 100);
  };
  const chat = queue.workflow("w", (flow, run) => body(flow, (value) => send(flow, value), run)).using({ id: "chat" });
  serve();
  const result = await (await chat.enqueue("first")).result({ timeout: 30_000 });
  assert.deepEqual(errors, []);
  return result;
}

const next = async (flow) => (await flow.receive("m", { timeout: 100 }))?.value ?? "none";

const races = {
  race: (flow) => Promise.race([flow.receive("m"), flow.sleep("patience", 1)]),
  any: (flow) => Promise.any([flow.sleep("patience", 1), flow.receive("m")]),
  "race after a catch": (flow) => Promise.race([flow.receive("m").catch(() => {}), flow.sleep("patience", 1)]),
  "race against a branch": (flow) => Promise.race([flow.receive("m"), (async () => await flow.step("s", () => {}))()]),
  "race that begins later": async (flow) => {
    const reply = flow.receive("m");
    await flow.step("ask", () => {});
    await Promise.race([reply, flow.sleep("patience", 1)]);
  },
};

for (const [name, lose] of Object.entries(races)) {
  test(`a loser leaves its signal to a later receive: ${name}`, async (t) => {
    const result = await resultOf(t, async (flow, send) => {
      await lose(flow);
      await send("a");
      return [await next(flow), await next(flow)];
    });
    assert.deepEqual(result, ["a", "none"]);
  });
}

test("a loop with one deadline counts each signal once", async (t) => {
  const result = await resultOf(t, async (flow, send) => {
    await send("a");
    const deadline = flow.sleep("deadline", 1);
    const bids = [];
    for (;;) {
      const bid = await Promise.race([flow.receive("m"), deadline]);
      if (!bid) break;
      bids.push(bid);
    }
    await send("b");
    return [bids, await next(flow), await next(flow)];
  });
  assert.deepEqual(result, [[{ name: "m", value: "a" }], "b", "none"]);
});

for (const [name, ignore] of Object.entries({ loser: races.race, "forgotten receive": (f) => void f.receive("m") })) {
  test(`a signal that only a ${name} has taken restarts the workflow`, async (t) => {
    const result = await resultOf(t, async (flow, send, run) => {
      if (run === "restarted") return next(flow);
      await ignore(flow);
      await send("a");
      return "lost";
    });
    assert.equal(result, "a");
  });
}

test("a restart keeps the signal that only a loser has taken", async (t) => {
  const result = await resultOf(t, async (flow, send, run) => {
    if (run === "second") return next(flow);
    await races.race(flow);
    await send("a");
    return flow.restart("second");
  });
  assert.equal(result, "a");
});

test("a receive that is joined with a reminder is no loser", async (t) => {
  const result = await resultOf(t, async (flow, send) => {
    const values = [];
    for (const round of ["a", "b"]) {
      const remind = flow.sleep(`wait ${round}`, 1).then(() => send(round));
      const [reply] = await Promise.all([flow.receive("m"), remind]);
      values.push(reply.value);
    }
    return [...values, await next(flow)];
  });
  assert.deepEqual(result, ["a", "b", "none"]);
});

const uses = {
  await: async (reply) => await reply,
  return: async (reply) => reply,
  callback: (reply) => reply.then((signal) => signal),
  catch: (reply) => reply.catch(() => {}),
  race: (reply) => Promise.race([reply]),
  allSettled: async (reply) => (await Promise.allSettled([reply]))[0].value,
};

for (const [name, use] of Object.entries(uses)) {
  test(`a loser has read its signal after a later ${name}`, async (t) => {
    const result = await resultOf(t, async (flow, send) => {
      const reply = flow.receive("m");
      await Promise.race([reply, flow.sleep("patience", 1)]);
      await send("a");
      const { value } = await use(reply);
      await flow.step("record", () => {});
      return [value, await next(flow)];
    });
    assert.deepEqual(result, ["a", "none"]);
  });
}

test("a receive beside a loser that still waits is misuse", async (t) => {
  const result = resultOf(t, (flow) => races.race(flow).then(() => next(flow)));
  await assert.rejects(result, { status: "dead", message: /still open.*timeout/s });
});

const wrappedRaces = {
  callbacks: (flow) =>
    Promise.race([flow.receive("m").then(() => "signal"), flow.sleep("patience", 1).then(() => "timeout")]),
  function: (flow) => Promise.race([(async () => (await flow.receive("m")).value)(), flow.sleep("patience", 1)]),
  "two functions": (flow) =>
    Promise.race([(async () => flow.receive("m"))(), (async () => void (await flow.sleep("patience", 1)))()]),
  "two receives": (flow) =>
    Promise.race([flow.receive("m").then(String), flow.receive("n", { timeout: 1 }).then(String)]),
};

for (const [name, lose] of Object.entries(wrappedRaces)) {
  test(`a receive is misuse after a wrapped loser has taken a signal: ${name}`, async (t) => {
    const result = resultOf(t, async (flow, send) => {
      await lose(flow);
      await send("a");
      return next(flow);
    });
    await assert.rejects(result, { status: "dead", message: /lost a race.*timeout/s });
  });

  test(`a signal that only a wrapped loser has taken restarts the workflow: ${name}`, async (t) => {
    const result = await resultOf(t, async (flow, send, run) => {
      if (run === "restarted") return next(flow);
      await lose(flow);
      await send("a");
      return "lost";
    });
    assert.equal(result, "a");
  });
}

test("a callback beside a sleep without a race has read its signal", async (t) => {
  const result = await resultOf(t, async (flow, send) => {
    const seen = [];
    void flow.receive("m").then(({ value }) => seen.push(value));
    await flow.sleep("pause", 1);
    await send("a");
    return [...seen, await next(flow)];
  });
  assert.deepEqual(result, ["a", "none"]);
});

test("a loop that has lost a race still reads its signals", async (t) => {
  const result = await resultOf(t, async (flow, send) => {
    const seen = [];
    const inbox = async () => {
      for (;;) seen.push((await flow.receive("m")).value);
    };
    await Promise.race([inbox(), flow.sleep("patience", 1)]);
    await send("a");
    await send("b");
    return seen;
  });
  assert.deepEqual(result, ["a", "b"]);
});
