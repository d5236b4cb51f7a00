// The dialogs that change one job. The job is given as { topic, group, event, name, status, cancelling,
// isWorkflow, letter, rows, error }, where event is an EventRef, and letter the number of its dead letter.
import { call, Failure } from './api.js';
import { confirmAction } from './ask.js';
import { isOpenWait, isUnfinished } from './record.js';
import { el, printable, toBase64 } from './words.js';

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

async function cancel({ topic, event, isWorkflow }, force) {
  const { results: [{ answer }] } = await call('Events/Cancel', { topic, events: [event], force });
  if (answer === 'EVENT_ANSWER_NOT_FOUND') throw new Failure('the job no longer exists');
  const mayCleanUp = isWorkflow && !force && answer === 'EVENT_ANSWER_HANDED_OUT';
  return mayCleanUp ? 'The workflow was asked to cancel.' : 'Cancelled. The job will not run again.';
}

const valueField = 'Value (JSON, optional)';

const rejectedSignals = {
  RECORD_OUTCOME_DUPLICATE: 'the job already has a signal with this name, which keeps its value',
  RECORD_OUTCOME_LATE: 'the job has ended',
};

async function signal({ topic, event }, values) {
  const value = values[valueField].trim();
  try {
    if (value) JSON.parse(value); // a value that the worker cannot decode would fail every attempt
  } catch {
    throw new Failure('the value must be JSON', 'write a string with its quotes, as "yes"');
  }
  const { outcome } = await call('Records/Signal', { topic, event, name: values.Name, value: toBase64(value) });
  if (outcome in rejectedSignals) throw new Failure(rejectedSignals[outcome]);
  return 'Signal sent.';
}

// awaitedSignals lists the newest wait first, because an older one may have lost a race.
const awaitedSignals = job => [...new Set(job.rows.toReversed().filter(row => row.open).flatMap(row => row.signals ?? []))];

function describeSignal(job) {
  const names = awaitedSignals(job);
  const choices = names.length > 1 ? `The job waits for ${printable(names.join(' or '))}. ` : '';
  return choices + 'A signal cannot be changed or taken back.';
}

// Only a replay can tell that a failure is permanent, so describeRedrive relies on the worker's error.
function describeRedrive({ isWorkflow, error = '' }) {
  if (isWorkflow && /the workflow has (continued after it|made another call)/.test(error)) {
    return 'The workflow has continued after a failed step, so a retry does not repeat that step, and will probably fail again. To repeat it, choose "Retry from here" at that step on the job\'s page.';
  }
  return 'The job will run again with all its attempts. It keeps the steps that it has finished.';
}

const actions = {
  signal: {
    verb: 'Signal', text: describeSignal, work: signal,
    applies: job => job.rows && (isUnfinished(job.status) || job.status === 'dead'),
    fields: job => ({ Name: awaitedSignals(job)[0] ?? '', [valueField]: '' }),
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
    verb: 'Retry', text: describeRedrive, work: runNow,
    applies: job => job.status === 'dead',
  },
  cancel: {
    verb: 'Cancel', danger: true, text: 'This cancels the job for all groups of its topic, and cannot be undone. A running attempt may still finish.',
    applies: job => isUnfinished(job.status) && !job.cancelling,
    fields: job => job.isWorkflow && job.status !== 'pending' ? cleanupFields : {},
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

// actionButtons returns a button for each change that applies to a job.
export const actionButtons = job => Object.entries(actions).filter(([, action]) => action.applies(job))
  .map(([name, { verb, danger }]) => el('button', { type: 'button', 'data-id': name, 'data-action': name, class: danger && 'danger' }, verb + '…'));

// confirmJobAction opens the dialog for a button's data-action.
export function confirmJobAction(name, job, refresh) {
  const { verb, danger, text, fields, work } = actions[name];
  confirmAction({
    title: `${verb} ${job.name}?`, verb: verb + ' 1 job', danger, fields: fields?.(job),
    text: typeof text === 'function' ? text(job) : text,
    work: values => work(job, values).finally(refresh),
  });
}
