import assert from "node:assert/strict";
import { test } from "node:test";
import { clientThrough, sharedNode, until } from "./support.mjs";

const node = sharedNode();
let names = 0;

/** Returns a task on a new queue for each letter, and the letters of the jobs in the order of their starts. */
function lettered(letters) {
  const started = [];
  const declare = (letter) =>
    node.client.queue(`weighted-${names++}`, { partitions: 1 }).task("t", () => void started.push(letter));
  return { tasks: [...letters].map(declare), started };
}

const fill = (task, count) => task.enqueueMany(Array(count).fill([]));
const share = (started, letter) => started.filter((other) => other === letter).length;

function serve(t, queues, concurrency) {
  const worker = node.client.serve(queues, { concurrency });
  t.after(() => void worker.stop());
}

for (const [slots, starts] of [
  [1, 30],
  [100, 1500],
]) {
  test(`queues with backlogs share ${slots} slots by their weights`, async (t) => {
    const { tasks, started } = lettered("aib");
    const [a, idle, b] = tasks;
    await Promise.all([fill(a, starts), fill(b, starts / 2)]);
    const weighted = [
      [a.queue, 4],
      [idle.queue, 100],
      [b.queue, 1],
    ];
    serve(t, weighted, slots);
    await until(() => started.length >= starts);
    const ofB = share(started.slice(0, starts), "b");
    assert.ok(Math.abs(ofB - starts / 5) <= slots, `${ofB} of ${starts}`);
  });
}

test("an idle queue saves no credit, and a plain list keeps its order", async (t) => {
  const { tasks, started } = lettered("abcd");
  const [a, b, c, d] = tasks;
  await Promise.all([fill(b, 20), a.queue.pause()]);
  await fill(a, 10);
  const refill = b.queue.task("refill", () => Promise.all([fill(b, 10), a.queue.resume()]).then(() => {}));
  await refill.enqueue();
  const weighted = [a, b].map(({ queue }) => [queue, 1]);
  serve(t, weighted, 1);
  await until(() => started.length === 40);
  // With credit for the 20 jobs that b has had alone, a would now run all its jobs in a row.
  const first = started.indexOf("a");
  assert.ok(share(started.slice(first, first + 6), "a") <= 4, started.join(""));

  await Promise.all([fill(c, 5), fill(d, 5)]);
  serve(t, [d.queue, c.queue], 1);
  await until(() => started.length === 50);
  assert.equal(started.slice(40).join(""), "dddddccccc");
});

test("serve refuses invalid weights, and a list in which only some queues have one", async (t) => {
  const client = await clientThrough(t, node, assert.fail);
  const [a, b] = [client.queue("a"), client.queue("b")];
  const expected = { reason: "invalid_argument", remedy: /positive number/ };
  for (const weight of [0, -1, Number.NaN, Infinity, "4", undefined]) {
    assert.throws(() => client.serve([[a, weight]]), expected);
  }
  assert.throws(() => client.serve([[a, 1], b]), expected);
  assert.throws(() => client.serve([a, 4]), { reason: "invalid_argument" });
});
