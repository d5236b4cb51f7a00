// Finds out what the jobs in a list wait for. Only their records have that. They also tell a wait
// without a timeout, for which a node postpones the job by a year, from a long sleep.
import { isOpenWait, loadRecords, rowsOf } from './record.js';
import { SECOND } from './words.js';

// A record can be large, so a list does not read it at every refresh. A new wait usually changes
// the job's key, but not if it keeps the deadline of the previous one.
const maxAgeMs = 30 * SECOND;
const keyOf = ({ event, nextAttemptMs }) => JSON.stringify([event.partition, event.position, nextAttemptMs]);

let known = new Map(); // { waits, readMs } for the jobs of the current page

// addWaits sets the field `waits` of the jobs of Jobs/List to their open waits, the newest first. It
// makes at most one call. A job that the node omits from its response has no such field until a later call.
export async function addWaits(topic, group, jobs) {
  known = new Map(jobs.map(keyOf).map(key => [key, known.get(key)]));
  const isFresh = job => performance.now() - known.get(keyOf(job))?.readMs < maxAgeMs;
  const wanted = jobs.filter(job => !isFresh(job));
  const events = wanted.map(({ event }) => ({ partition: event.partition ?? 0, handle: event.position }));
  for (const record of await loadRecords({ topic, group, events })) {
    const waits = rowsOf(record).rows.filter(isOpenWait).toReversed();
    known.set(keyOf(wanted[record.index ?? 0]), { waits, readMs: performance.now() });
  }
  for (const job of jobs) job.waits = known.get(keyOf(job))?.waits;
}
