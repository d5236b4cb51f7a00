// "Retry from here" takes a workflow back to a row of its history. A dry run first shows what that
// would discard. The job is the one of job.js.
import { call, Failure } from './api.js';
import { confirmAction, explain } from './ask.js';
import { describeCall } from './history.js';
import { readJob } from './record.js';
import { countDead } from './steps.js';
import { el, formatClock, formatDate, formatDuration, formatSetting, plural, printable, year, SECOND } from './words.js';

const rewindableStates = ['dead', 'backoff', 'snoozed', 'ready'];

// rewindableRows returns the last row of each call, because a step has one for each time that it ran.
export function rewindableRows({ hasHistory, status, rows = [] }) {
  if (!hasHistory || !rewindableStates.includes(status)) return new Set();
  const byCall = new Map(rows.filter(row => row.call).map(row => [row.call, row]));
  return new Set(byCall.values());
}

const tryAgain = 'check its steps, and try again';

// refusals has the problem and the remedy for each reason of JobsLeft.
const refusals = {
  running: ['the job is running', 'try again when its attempt has ended'],
  pending: ['the job is not due yet'],
  succeeded: ['the job has succeeded'],
  gone: ['the job has ended'],
  cancelled: ['the job was cancelled'],
  history_changed: ['the workflow has continued meanwhile', tryAgain],
  needs_discard: ['the workflow has made further calls since this preview', tryAgain],
  no_such_step: ['the history no longer has this call', tryAgain],
  ambiguous_step: ['several calls have this name'],
  no_history: ['the job is not a started workflow'],
  invalid_history: ['this node cannot decode the history', 'if an upgrade is in progress, open the dashboard on an upgraded node'],
  past_cancel: ['the workflow has since seen a cancel, which cannot be taken back', 'choose a call of its cleanup'],
  open_children: ['this would discard children that may still be running', 'wait until the workflow has their results, or choose a later call'],
  no_signal: ['this call has received no signal that could be dropped'],
  shared_signals: ['another group also runs this job, and needs the signal', 'keep the signal, or wait until that group has finished'],
  history_full: ['the history has no room for the note of this retry', 'choose an earlier call'],
  retry_list_full: ['the group\'s retry list is full', 'try again when fewer jobs are retrying'],
};

function refusal({ reason, calls = [] }) {
  const [problem, remedy] = refusals[reason] ?? [`the node has left the job alone, with the reason ${reason}`];
  return new Failure(calls.length ? `${problem}: ${calls.map(describeCall).join(', ')}` : problem, remedy, reason);
}

// change rewinds the job, or with dryRun only plans that. Its result has `left` if the node refuses.
async function change({ topic, group, event }, rewind, dryRun) {
  const request = { topic, group, action: 'JOB_ACTION_RETRY', rewind: { ...rewind, event }, dryRun };
  const { discarded = [], timers = [], left = [] } = await call('Jobs/Change', request);
  return { discarded, timers, left: left[0] };
}

// preview needs a second dry run if the first only names the calls that require consent.
async function preview(job, fromStep) {
  const dryRun = discard => change(job, { fromStep, discard }, true);
  const first = await dryRun([]);
  const result = first.left?.reason === 'needs_discard' ? await dryRun(first.left.calls) : first;
  if (result.left) throw refusal(result.left);
  return result;
}

// checkUnchanged fails if the history is no longer the one on the page. The node notices only new calls
// that need consent, and not a further receive, or a new run that has calls with the same names.
async function checkUnchanged(job) {
  const versionOf = ({ steps = [] }) => `${steps.length} ${steps.at(-1)?.atMs}`;
  const current = await readJob(job.topic, job.group, job.event);
  if (versionOf(current) !== versionOf(job)) throw refusal({ reason: 'history_changed' });
}

async function apply(job, rewind) {
  await checkUnchanged(job);
  const { left } = await change(job, rewind, false);
  if (left) throw refusal(left);
  return 'The workflow was rewound, and is ready to run.';
}

const signalField = 'The signal that this call has received';
const signalChoices = ['Make it unread, so that it is received again', 'Drop it'];

function describeDiscarded(discarded) {
  if (!discarded.length) return [el('p', {}, 'No other step, transaction, timer or list of children is discarded.')];
  return [
    el('p', {}, `This discards ${plural(discarded.length, 'call')}. Nothing is undone, and a discarded call runs again if the workflow reaches it.`),
    el('ul', { class: 'mono', tabindex: 0, 'aria-label': 'Discarded calls' }, ...discarded.map(name => el('li', {}, el('bdi', {}, describeCall(name))))),
  ];
}

function describeTimer({ call: name, durationMs, endMs }) {
  const end = `${formatDate(+endMs)} ${year(+endMs)}, ${formatClock(+endMs)} UTC`;
  const length = durationMs % SECOND ? 'about ' + formatDuration(+durationMs) : formatSetting(+durationMs);
  return el('p', {}, name.startsWith('receive ') ? 'The timeout of the ' : 'The ', el('bdi', {}, describeCall(name)), ' ', el('strong', {}, 'starts again'),
    `. It lasts ${length}, and then ends on ${end} or later, unless the code states a fixed time.`);
}

// maxShownTimers keeps the buttons in view if a rewind discards a long loop.
const maxShownTimers = 3;

function describeTimers(timers) {
  const shown = timers.slice(0, maxShownTimers).map(describeTimer);
  if (timers.length <= maxShownTimers) return shown;
  return [...shown, el('p', {}, `Further timers start again too (${timers.length - maxShownTimers}).`)];
}

function confirmRewind(job, row, { discarded, timers }, refresh) {
  const sentences = [
    'The workflow goes back to this call, and runs now.',
    job.rows.some(other => other.state === 'received') && 'The signals of discarded waits become unread.',
    countDead(row.children) && 'It reads the results of the failed children again, so retry the dead ones first.',
  ];
  confirmAction({
    title: `Retry ${job.name} from ${printable(row.name)}?`, verb: 'Retry from here', danger: discarded.length > 0,
    text: sentences.filter(Boolean).join(' '),
    details: [...describeDiscarded(discarded), ...describeTimers(timers)],
    fields: row.state === 'received' ? { [signalField]: signalChoices } : {},
    work(values) {
      const dropSignal = values[signalField] === signalChoices[1];
      return apply(job, { fromStep: row.call, discard: discarded, dropSignal }).finally(refresh);
    },
  });
}

let isPreviewing = false; // A double click must not open two dialogs.

// retryFrom opens a dialog that either asks for confirmation, or explains why the rewind is impossible.
export async function retryFrom(job, row, refresh) {
  if (isPreviewing) return;
  isPreviewing = true;
  try {
    confirmRewind(job, row, await preview(job, row.call), refresh);
  } catch (e) {
    if (!(e instanceof Failure)) throw e;
    explain(`Cannot retry ${job.name} from ${printable(row.name)}`, e.message);
  } finally {
    isPreviewing = false;
  }
}
