import { AsyncLocalStorage } from "node:async_hooks";

// A notice is an error that `onError` receives although it does not fail its job, such as a warning. The
// handler may still be running, and shares the job with that hook, so only the context tells the two apart.

const subjects = new AsyncLocalStorage<object>();

export function reportNotice(job: object, report: () => void): void {
  subjects.run(job, report);
}

/** Reports whether the caller is an error hook that has received a notice about this job. */
export function inNoticeAbout(job: object): boolean {
  return subjects.getStore() === job;
}
