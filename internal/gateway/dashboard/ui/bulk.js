// Counts and changes of all jobs that a selector matches. Both take a series of calls.
import { cleanupFields, isForced } from './actions.js';
import { call, Failure } from './api.js';
import { confirmAction } from './ask.js';
import { queueGroup } from './links.js';
import { $, render, int, plural } from './words.js';

// maxErrorGroups limits the memory of a count if most errors are unique.
const maxErrorGroups = 500;

// responses yields the response to each call, and continues with its token.
async function* responses(method, request) {
  let { token } = request;
  do {
    const response = await call(method, { ...request, token });
    token = response.token;
    yield response;
  } while (token);
}

// countJobs yields the totals after each call: the number of jobs, and their groups of errors with
// the largest first.
export async function* countJobs(selection) {
  let count = 0, errors = [];
  for await (const page of responses('Jobs/Count', { ...selection, byError: true })) {
    count += +(page.count ?? 0);
    const byPattern = Map.groupBy([...errors, ...page.errors ?? []], e => e.pattern ?? '');
    const merged = [...byPattern].map(([pattern, parts]) => ({
      pattern,
      example: parts[0].example ?? '',
      count: parts.reduce((n, e) => n + +e.count, 0),
      lastFailedMs: Math.max(...parts.map(e => +(e.lastFailedMs ?? 0))),
    }));
    errors = merged.toSorted((a, b) => b.count - a.count || a.pattern.localeCompare(b.pattern)).slice(0, maxErrorGroups);
    yield { count, errors, complete: !page.token };
  }
}

const rateField = 'Maximum jobs per second';

const changes = {
  retry: { verb: 'Retry', done: 'Retried', fields: { [rateField]: '100' }, effect: 'These jobs will run now.' },
  wake: { verb: 'Wake', done: 'Woke', action: 'retry', fields: { [rateField]: '100' }, effect: 'These jobs will run now. That ends a snooze, but not a sleep or a wait for a signal.' },
  cancel: { verb: 'Cancel', done: 'Cancelled', danger: true, effect: 'This cancels the jobs for all groups of the topic. A running job may still finish. This cannot be undone.' },
  purge: { verb: 'Purge', done: 'Purged', danger: true, effect: 'These jobs can then no longer be retried. This cannot be undone.' },
};

const leftReasons = { backoff: 'in backoff', cancelled: 'already cancelled', changed: 'changed since the count', gone: 'finished meanwhile', retry_list_full: 'without room in the retry list' };

function leftText({ left }) {
  const parts = [...left].map(([reason, count]) => `${int(count)} ${leftReasons[reason] ?? reason}`);
  return parts.length ? ` Matched but left alone: ${parts.join(', ')}.` : '';
}

let active = null; // { dryRun, stopped } of the run in progress

const report = text => render($('#bulk-status'), text);

function setActive(run) {
  active = run;
  $('#bulk-stop').hidden = !run;
  $('#bulk-progress').hidden = !run || run.dryRun;
  $('#bulk').disabled = !!run;
}

$('#bulk-stop').addEventListener('click', () => { active.stopped = true; });

// This page requests each batch, so leaving it would stop the change.
addEventListener('beforeunload', e => { if (active && !active.dryRun) e.preventDefault(); });

// run makes all calls of a change or its dry run, and returns the totals. If it ends early, their
// field interruption has the reason.
async function run(request, showProgress) {
  const total = { changed: 0, cancelling: 0, left: new Map() };
  setActive({ dryRun: !!request.dryRun, stopped: false });
  showProgress(0);
  try {
    for await (const { changed = 0, cancelling = 0, left = [], token, startToken } of responses('Jobs/Change', request)) {
      total.startToken = startToken;
      total.changed += +changed;
      total.cancelling += +cancelling;
      for (const { reason, count } of left) total.left.set(reason, (total.left.get(reason) ?? 0) + +count);
      showProgress(total.changed + total.cancelling);
      if (active.stopped && token) return { ...total, interruption: 'Stopped.' };
    }
    return total;
  } catch (e) {
    if (!(e instanceof Failure)) throw e;
    return { ...total, interruption: e.message, mayBeMore: true }; // The failed batch may have changed jobs.
  } finally {
    setActive(null);
  }
}

async function apply(request, done, expected) {
  const total = await run(request, n => {
    $('#bulk-progress').value = n / expected;
    report(`${done} ${int(n)} of ${plural(expected, 'job')}. Keep this page open.`);
  });
  const ending = total.interruption ? ` ${total.interruption} Repeat the change for the remaining jobs.` : '';
  const cleanup = total.cancelling ? ` ${plural(total.cancelling, 'workflow is', 'workflows are')} cleaning up. Dead workflows stay dead, and clean up when you retry them.` : '';
  const mayRun = request.action === 'JOB_ACTION_CANCEL' && total.changed ? ' An attempt that has started may still succeed.' : '';
  report(`${done} ${total.mayBeMore ? 'at least ' : ''}${plural(total.changed, 'job')}.${mayRun}${cleanup}${leftText(total)}${ending}`);
}

// changeJobs counts the selected jobs by a dry run, asks for confirmation, and changes them. name
// is a key of changes, and description is a sentence about the selection.
export async function changeJobs(name, selection, description, refresh) {
  const { verb, done, danger, fields, effect, action = name } = changes[name];
  const request = { ...selection, action: 'JOB_ACTION_' + action.toUpperCase() };
  const preview = await run({ ...request, dryRun: true }, n => report(`Counting: ${plural(n, 'job')} so far.`));
  if (preview.interruption || !preview.changed) {
    report(preview.interruption ?? `There is no job to ${name}.${leftText(preview)}`);
    return;
  }
  report('');
  const offersForce = name === 'cancel' && selection.group === queueGroup;
  const question = `${verb} ${plural(preview.changed, 'job')}`;
  confirmAction({
    title: question + '?', verb: question, danger, fields: offersForce ? cleanupFields : fields,
    text: `${description} ${effect}${leftText(preview)}`,
    work(values) {
      const rate = fields && Number(values[rateField]);
      if (fields && !(Number.isInteger(rate) && rate > 0)) throw new Failure('the rate must be a whole number above 0');
      // The token leaves out the jobs that arrive or fail while the dialog is open.
      return () => apply({ ...request, rate, force: isForced(values), token: preview.startToken }, done, preview.changed).finally(refresh);
    },
  });
}
