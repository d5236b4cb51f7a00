// The dialogs that change one job. The job is given as { topic, group, event, name, status, cancelling,
// isWorkflow, letter, rows, error }, where event is an EventRef, and letter the number of its dead letter.
import { call, Failure } from './api.js';
import { confirmAction, consent } from './ask.js';
import { isOpenWait, isUnfinished, readJob } from './record.js';
import { el, printable, toBase64 } from './words.js';

const statusPhrases = {
  pending: 'is not due yet', ready: 'is already waiting for a worker', running: 'is now running', backoff: 'is now in backoff',
  snoozed: 'is now waiting', dead: 'has died meanwhile', succeeded: 'had already succeeded', cancelled: 'had already been cancelled',
  expired: 'had already expired', finished: 'had already ended', unknown: 'no longer exists',
};

// overtaken returns the Failure of a change that the job's current status rules out.
function overtaken({ status, cancelling, expired }) {
  const phrase = cancelling && isUnfinished(status) ? 'is already cleaning up after a cancel' : statusPhrases[expired ? 'expired' : status];
  return new Failure('the job ' + phrase);
}

// changeLetter redrives or purges one dead letter.
async function changeLetter(action, { topic, group, event, letter }) {
  const selector = { states: ['JOB_STATE_DEAD'], partition: event.partition, number: letter };
  const { changed, left = [] } = await call('Jobs/Change', { topic, group, selector, action });
  if (left[0]?.reason === 'retry_list_full') throw new Failure("the group's retry list is full", 'try again later');
  if (!+changed) throw new Failure('the dead letter no longer exists, or its event was cancelled');
}

async function runNow(job) {
  const { topic, group, event, letter } = job;
  if (letter === undefined) await call('Jobs/Retry', { topic, group, event });
  else await changeLetter('JOB_ACTION_RETRY', job);
  return 'The job is ready to run.';
}

const cleanupField = 'Started workflows';
const cleanupChoices = ['Let them clean up first', 'Force: end them at once, and leave their children running'];

// cleanupFields lets the dialog of a cancel ask for its option force, which isForced then returns.
export const cleanupFields = { [cleanupField]: cleanupChoices };
export const isForced = values => values[cleanupField] === cleanupChoices[1];

async function cancel({ topic, group, event, isWorkflow }, force) {
  const { results: [{ answer }] } = await call('Events/Cancel', { topic, events: [event], force });
  if (answer === 'EVENT_ANSWER_NOT_FOUND') throw overtaken({ status: 'unknown' });
  if (answer === 'EVENT_ANSWER_ALREADY_CANCELLED') throw overtaken({ status: 'cancelled' });
  if (answer !== 'EVENT_ANSWER_HANDED_OUT') return 'Cancelled. The job will not run.';

  // This answer does not tell whether the job has ended. If the read fails, the messages below still hold.
  const after = await readJob(topic, group, event).catch(() => ({}));
  if (after.status === 'succeeded') throw overtaken(after);
  if (after.status === 'dead') return 'The workflow has died meanwhile, and will see the cancel when you retry it.';
  if (isWorkflow && !force && after.status !== 'cancelled') return 'The workflow was asked to cancel.';
  return 'Cancelled. No further attempt starts, but one that has started may still succeed.';
}

const valueField = 'Value (JSON, optional)';

const rejectedSignals = {
  RECORD_OUTCOME_DUPLICATE: 'the job already has a signal with this name, which keeps its value',
  RECORD_OUTCOME_LATE: 'the job has ended',
};

// awaitedSignals lists the newest wait first, because an older one may have lost a race.
const awaitedSignals = job => [...new Set(job.rows.toReversed().filter(row => row.open).flatMap(row => row.signals ?? []))];

function describeAwaited(job) {
  const names = awaitedSignals(job);
  return names.length ? `The job waits for ${printable(names.join(' or '))}.` : 'The job waits for no signal now.';
}

// signalDialog fills in a name only if there is no choice. A job can receive a signal later, so the
// user may send one that is not awaited, but must confirm that its name is no mistake.
function signalDialog(job) {
  const names = awaitedSignals(job), anyway = consent();
  const suggestions = el('datalist', { id: 'awaited' }, ...names.map(value => el('option', { value })));
  const input = el('input', { name: 'Name', list: 'awaited', value: names.length === 1 && names[0], required: '', autocomplete: 'off' });
  return {
    text: describeAwaited(job) + ' A signal cannot be changed or taken back.',
    details: [el('label', {}, 'Name', input), suggestions], fields: { [valueField]: '' }, footer: [anyway.element],
    work: (current, values) => signal(current, values, anyway),
  };
}

async function signal(job, values, anyway) {
  const name = values.Name, value = values[valueField].trim(), quoted = printable(JSON.stringify(name));
  try {
    if (value) JSON.parse(value); // a value that the worker cannot decode would fail every attempt
  } catch {
    throw new Failure('the value must be JSON', 'write a string with its quotes, as "yes"');
  }
  const isAwaited = awaitedSignals(job).includes(name);
  if (!isAwaited && !anyway.isGiven(`Send ${quoted} anyway, for a later wait`)) {
    throw new Failure(`nothing was sent, because the job does not wait for ${quoted}`, 'check the name');
  }
  const { outcome } = await call('Records/Signal', { topic: job.topic, event: job.event, name, value: toBase64(value) });
  if (outcome in rejectedSignals) throw new Failure(rejectedSignals[outcome]);
  if (job.status === 'dead') return 'Signal stored. The job is dead, and can receive it only after a retry.';
  return isAwaited ? 'Signal sent.' : 'Signal stored. The job does not wait for it now.';
}

// Only a replay can tell that a failure is permanent, so describeRedrive relies on the worker's error.
function describeRedrive({ isWorkflow, error = '' }) {
  if (isWorkflow && /the workflow has (continued after it|made another call)/.test(error)) {
    return 'The workflow has continued after a failed step, so a retry does not repeat that step, and will probably fail again. To repeat it, choose "Retry from here" at that step on the job\'s page.';
  }
  return 'The job will run again with all its attempts. It keeps the steps that it has finished.';
}

// An action has the options of confirmAction. Its function dialog returns those that depend on the job.
const actions = {
  signal: {
    verb: 'Signal', dialog: signalDialog,
    applies: job => job.rows && (isUnfinished(job.status) || job.status === 'dead'),
  },
  retry: {
    verb: 'Retry', text: 'The job will run now, instead of after its backoff.', work: runNow,
    applies: job => job.status === 'backoff',
  },
  wake: {
    verb: 'Wake', text: 'The job will run now. That ends a snooze, but not a sleep or a wait for a signal.', work: runNow,
    applies: job => job.status === 'snoozed' && (job.rows ? !job.rows.some(isOpenWait) : !job.isWorkflow),
  },
  redrive: {
    verb: 'Retry', dialog: job => ({ text: describeRedrive(job) }), work: runNow,
    applies: job => job.status === 'dead',
  },
  cancel: {
    verb: 'Cancel', danger: true, text: 'This cancels the job for all groups of its topic, and cannot be undone. A running attempt may still finish.',
    applies: job => isUnfinished(job.status) && !job.cancelling,
    dialog: job => ({ fields: job.isWorkflow && job.status !== 'pending' ? cleanupFields : {} }),
    work: (job, values) => cancel(job, isForced(values)),
  },
  force: {
    verb: 'End', danger: true, text: 'The workflow is cleaning up after a cancel. This forces it to end now, without the rest of its cleanup.',
    applies: job => isUnfinished(job.status) && job.cancelling,
    work: job => cancel(job, true),
  },
  purge: {
    verb: 'Purge', danger: true, text: 'The job can then no longer be retried. This cannot be undone.',
    applies: job => job.letter !== undefined,
    work: job => changeLetter('JOB_ACTION_PURGE', job).then(() => 'Purged 1 job.'),
  },
};

// These changes affect all groups, so they need the grant of the event's publisher.
const publishActions = ['signal', 'cancel', 'force'];

// actionButtons returns a button for each change that applies to a job.
export const actionButtons = job => Object.entries(actions).filter(([, action]) => action.applies(job))
  .map(([name, { verb, danger }]) => el('button', { type: 'button', 'data-id': name, 'data-action': name, 'data-needs': publishActions.includes(name) ? 'publish' : 'subscribe', class: danger && 'danger' }, verb + '…'));

// recheck returns the job as it is now, because it may have advanced while the dialog was open. It
// fails if the action no longer applies. A dead letter needs no check, because its number is a condition.
async function recheck(job, action) {
  if (job.letter !== undefined) return job;
  const { status, cancelling, expired, rows } = await readJob(job.topic, job.group, job.event);
  const current = { ...job, status, cancelling, expired };
  if (!action.applies(current)) throw overtaken(current);
  return { ...current, rows };
}

// confirmJobAction opens the dialog for a button's data-action.
export function confirmJobAction(name, job, refresh) {
  const action = { ...actions[name], ...actions[name].dialog?.(job) };
  confirmAction({
    ...action, title: `${action.verb} ${job.name}?`, verb: action.verb + ' 1 job',
    work: values => recheck(job, action).then(current => action.work(current, values)).finally(refresh),
  });
}
