// A node postpones a job for a year if it waits without a timeout. Only the job's record tells that
// apart from a long sleep.
import { isOpenWait, readJob } from './record.js';
import { DAY } from './words.js';

const maxDelayMs = 365 * DAY;

// answers lets a list read a record once for each wait, instead of at every refresh.
const answers = new Map();

async function isEndless(topic, group, { event: { partition = 0, position }, nextAttemptMs = 0 }) {
  if (nextAttemptMs - position.dueMs < maxDelayMs) return false;
  const key = JSON.stringify([partition, position, nextAttemptMs]);
  if (!answers.has(key)) {
    const record = await readJob(topic, group, { partition, handle: position });
    const waits = record?.rows.filter(isOpenWait) ?? [];
    answers.set(key, waits.length > 0 && waits.every(row => !row.until));
  }
  return answers.get(key);
}

// markEndlessWaits sets isEndless in the jobs of Jobs/List that wait without a timeout.
export const markEndlessWaits = (topic, group, jobs) => Promise.all(jobs.map(async job => {
  job.isEndless = await isEndless(topic, group, job);
}));
