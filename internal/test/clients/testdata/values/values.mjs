// The TypeScript side of values_test.go. Its argument is the address of a node.
import { deepStrictEqual } from "node:assert";
import { Almanac } from "@almanacdb/client";

const same = (value) => value;

// Each sample has its value, and the conversions that the manual names for its type.
const samples = {
  time: {
    value: Temporal.Instant.from("2031-05-06T07:08:09.123456Z"),
    write: same,
    read: (text) => Temporal.Instant.from(text),
  },
  duration: {
    value: Temporal.Duration.from("PT49H30.5S"),
    write: same,
    read: (text) => Temporal.Duration.from(text).round({ largestUnit: "hours" }),
  },
  bytes: {
    value: Uint8Array.of(0x89, 0x50, 0xff, 0xfe),
    write: (bytes) => bytes.toBase64(),
    read: (text) => Uint8Array.fromBase64(text),
  },
  integer: {
    value: 2n ** 53n + 1n,
    write: (id) => ({ id: String(id) }),
    read: (account) => BigInt(account.id),
  },
};

function check(sample, received) {
  deepStrictEqual(String(received), String(sample.value));
}

const almanac = new Almanac({ endpoints: [process.argv[2]] });
const own = almanac.queue("typescript");
const tasks = {};
for (const [name, sample] of Object.entries(samples)) {
  const echo = (_job, received) => {
    check(sample, received);
    return sample.write(received);
  };
  tasks[name] = own.task(name, echo, { attempts: 1, parse: ([json]) => [sample.read(json)] });
}
almanac.serve([own]);

for (const language of ["go", "python", "typescript"]) {
  const queue = language === "typescript" ? undefined : almanac.queue(language);
  for (const [name, sample] of Object.entries(samples)) {
    const task = queue?.task(name) ?? tasks[name];
    const handle = await task.enqueue(sample.write(sample.value));
    check(sample, sample.read(await handle.result()));
  }
  console.log("checked", language);
}
