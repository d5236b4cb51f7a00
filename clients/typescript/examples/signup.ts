// A workflow with steps: a new account settles in for three days, and then expires unless its owner
// confirms it within a week.
import type { Almanac, Job, Worker } from "@almanacdb/client";

export interface Signup {
  email: string;
}

/** An outside service. It uses the key to recognize a repeated request. */
export type CreateAccount = (signup: Signup, idempotencyKey: string) => Promise<{ id: number }>;

export async function onboard(almanac: Almanac, createAccount: CreateAccount): Promise<Worker> {
  const handler = async (job: Job<Signup>): Promise<number> => {
    const account = await job.step("create", (key) => createAccount(job.json(), key));
    await job.sleep("settle in", "3d");
    const reply = await job.waitFor<{ plan: string }>("confirmed", { timeout: "7d" });
    await job.transaction("activate", (tx) => tx.put(`accounts/${account.id}`, reply ? "active" : "expired"));
    return account.id;
  };
  await almanac.createTopic("signups");
  return almanac.work("signups", "onboard", handler, { results: true });
}
