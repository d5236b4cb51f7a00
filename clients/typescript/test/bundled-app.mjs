// The program that bundle.test.mjs bundles. It prints the name of a class that a minifier renames.
import { Almanac, GiveUp } from "@almanacdb/client";

async function main(endpoint, name) {
  const client = new Almanac({ endpoints: [endpoint] });
  const queue = client.queue(name);
  const workflow = queue.workflow("order", async (flow) => {
    try {
      await flow.step("charge", () => Promise.reject(new GiveUp("declined")));
    } catch (error) {
      return error.type;
    }
  });
  client.serve([queue], { onError() {} });
  const handle = await workflow.enqueue();
  console.log(await handle.result());
  await client.close();
}

main(...process.argv.slice(2));
