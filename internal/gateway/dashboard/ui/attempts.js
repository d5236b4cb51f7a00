// The parts of a job's page that say why it was slow: its attempts, and why it is not running.
import { el, formatElapsed, formatUTC, now, printable } from './words.js';

// describeWaitReason explains why a ready job is not running. `owner` is "queue" or "group".
export const describeWaitReason = (reason, owner) => ({
  WAIT_REASON_PAUSE: `The ${owner} is paused. The job waits until you resume it.`,
  WAIT_REASON_DEAD_KEY: 'A dead job blocks this job\'s key until you retry or purge it.',
  WAIT_REASON_NO_WORKER: 'No worker is connected.',
  WAIT_REASON_KEY: 'Waits for other jobs with the same key.',
  WAIT_REASON_SAME_ID: 'Waits until an earlier job with the same ID has ended.',
  WAIT_REASON_RATE_LIMIT: `Waits because the ${owner} has reached its rate limit.`,
  WAIT_REASON_CONCURRENCY_LIMIT: `Waits because the ${owner} has reached its limit of running jobs.`,
  WAIT_REASON_CAPACITY: `Waits because the ${owner}'s ack window or retry list is full, or its node lacks memory.`,
  WAIT_REASON_BUSY_WORKERS: 'Waits for a free worker.',
})[reason] ?? 'The job is ready to run.';

// outcomes maps an attempt's outcome to its label, and to the state whose colour it has.
const outcomes = {
  ATTEMPT_OUTCOME_RUNNING: ['Running', 'running'],
  ATTEMPT_OUTCOME_SUCCEEDED: ['Succeeded', 'succeeded'],
  ATTEMPT_OUTCOME_FAILED: ['Failed', 'failed'],
  ATTEMPT_OUTCOME_MISSED_DEADLINE: ['Timed out', 'failed'],
  ATTEMPT_OUTCOME_LOST: ['Worker lost', 'failed'],
  ATTEMPT_OUTCOME_SNOOZED: ['Postponed', 'snoozed'],
  ATTEMPT_OUTCOME_CANCELLED: ['Cancelled', 'cancelled'],
};

const maxFailedAttempts = 10;

// An error is cut to 1,024 bytes, or to the end of the last character before that.
const minCutErrorBytes = 1021;

// errorText returns a stored error, with a mark if it has reached the limit.
export function errorText(error) {
  const mayBeCut = new TextEncoder().encode(error).length >= minCutErrorBytes;
  return printable(error) + (mayBeCut ? '…\n(Only the first 1,024 bytes are stored.)' : '');
}

function describeTime({ outcome, startedMs, endedMs }) {
  if (!+startedMs) return +endedMs ? `Ended ${formatUTC(endedMs)}` : 'Time unknown';
  const started = `Started ${formatUTC(startedMs)}`;
  if (outcome === 'ATTEMPT_OUTCOME_RUNNING') return `${started}, ${formatElapsed(Math.max(now() - startedMs, 0))} ago`;
  return +endedMs ? `${started}, took ${formatElapsed(endedMs - startedMs)}` : started;
}

function attemptRow(attempt) {
  const [label, state] = outcomes[attempt.outcome] ?? ['Ended', 'finished'];
  const worker = attempt.worker ? el('bdi', { class: 'mono' }, printable(attempt.worker)) : 'an unknown worker';
  return el('li', {},
    el('p', {}, el('span', { class: 'badge', 'data-state': state }, label)),
    el('div', {}, el('p', {}, describeTime(attempt), ' on ', worker),
      attempt.error ? el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Error of the attempt' }, errorText(attempt.error)) : ''));
}

// attemptsView returns the content of the section that lists a job's attempts, the oldest first.
export function attemptsView(attempts) {
  const failed = attempts.filter(a => outcomes[a.outcome]?.[1] === 'failed').length;
  const note = failed >= maxFailedAttempts ? 'Only the latest ten failed attempts are stored.' : '';
  return [
    el('div', { class: 'over' }, el('h2', {}, 'Attempts'), el('p', { class: 'quiet' }, note)),
    el('ol', { class: 'history' }, ...attempts.map(attemptRow)),
  ];
}
