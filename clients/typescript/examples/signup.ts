// A workflow: a new account settles in for three days, and then expires unless its owner
// confirms it within a week.
import type { Queue, Workflow } from "@almanacdb/client";

export interface Signup {
  email: string;
}

/** An outside service. It uses the key to recognize a repeated request. */
export type CreateAccount = (signup: Signup, idempotencyKey: string) => Promise<{ id: number }>;

export function declareSignup(queue: Queue, createAccount: CreateAccount): Workflow<[Signup], number> {
  return queue.workflow("signup", async (flow, signup: Signup) => {
    const account = await flow.step("create", (key) => createAccount(signup, key));
    await flow.sleep("settle in", "3d");
    const reply = await flow.receive("confirmed", { timeout: "7d" });
    await flow.transaction("activate", (tx) => tx.put(`accounts/${account.id}`, reply ? "active" : "expired"));
    return account.id;
  });
}
