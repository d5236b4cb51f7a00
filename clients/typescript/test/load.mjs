// Usage: load.mjs ENDPOINTS CALLERS
//
// The load of TestOverload in internal/test/chaos. It prints "." for each publish. A worker of the
// same client holds one job, and prints "s" when that starts and "x" if it is lost.
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { Almanac } from "@almanacdb/client";

const client = new Almanac({ endpoints: process.argv[2].split(",") });
const payload = randomBytes(10_000);
const print = (text) => process.stdout.write(text);

async function publishForever() {
  for (;;) await client.publish("busy", payload).then(() => print("."), console.error);
}

client.work("held", "g", async ({ signal }) => {
  print("s");
  await once(signal, "abort");
  print("x");
});
for (let i = 0; i < Number(process.argv[3]); i++) void publishForever();
