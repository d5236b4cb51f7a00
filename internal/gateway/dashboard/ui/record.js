// The record of a job: its steps and signals on a timeline, what it waits for, its progress and its
// result. The pages of a topic and of a group share it.
import { call, hasLevel, Failure } from './api.js';
import { confirmAction } from './ask.js';
import { prettyJSON } from './events.js';
import { el, decodeBytes, formatDuration, formatTimestamp, now, printable, toBase64 } from './words.js';

const recordsLevel = 6, maxValueBytes = 300, maxResultBytes = 64 << 10;

const kinds = { done: 'Step', sleeping: 'Sleep', slept: 'Sleep', waiting: 'Wait', signalled: 'Wait', timed_out: 'Wait' };

// currentState returns a step's state. The stored state of a sleep or a wait only changes when the
// job next runs.
function currentState(step, { signals = [], endedMs, nowMs }) {
  const stored = step.state.replace('STEP_STATE_', '').toLowerCase();
  const until = +step.untilMs || Infinity;
  const elapsed = until <= +(endedMs ?? nowMs);
  if (stored === 'waiting' && signals.some(s => s.name === step.name && +s.atMs <= until)) return 'signalled';
  if (stored === 'waiting' && elapsed) return 'timed_out';
  return stored === 'sleeping' && elapsed ? 'slept' : stored;
}

// readJob returns the job of an event in a group, or null if the cluster has no records yet or the
// group is gone. Its property stored tells whether the job has a record.
export async function readJob(topic, group, event) {
  if (!await hasLevel(recordsLevel)) return null;
  let record;
  try {
    ({ record } = await call('Records/Describe', { topic, group, event, steps: true }));
  } catch (e) {
    if (e.reason === 'not_found') return null;
    throw e;
  }
  const status = record.status.replace('JOB_STATUS_', '').toLowerCase();
  const unfinished = ['pending', 'ready', 'running', 'backoff', 'snoozed'].includes(status);
  const steps = (record.steps ?? []).map(step => {
    const state = currentState(step, record);
    return { ...step, state, kind: kinds[state], open: unfinished && ['sleeping', 'waiting'].includes(state) };
  });
  const signals = (record.signals ?? []).map(signal => ({ ...signal, kind: 'Signal' }));
  const entries = [...steps, ...signals].toSorted((a, b) => a.atMs - b.atMs);
  return {
    ...record, group, status, entries,
    stored: entries.length > 0 || !!record.progress || status === 'succeeded',
    takesSignals: unfinished || status === 'dead',
  };
}

const nameOf = entry => el('bdi', { class: 'mono' }, printable(entry.name));

function describeWait(wait) {
  const left = formatDuration(wait.untilMs - now());
  if (wait.kind === 'Sleep') return el('p', {}, 'the end of the sleep ', nameOf(wait), ', in ' + left);
  return el('p', {}, 'the signal ', nameOf(wait), wait.untilMs ? `, for up to ${left}` : ', without a timeout');
}

function detailOf({ kind, state, value, untilMs }) {
  if (kind === 'Step' || kind === 'Signal') return value ? el('bdi', { class: 'mono' }, decodeBytes(value, maxValueBytes)) : '';
  if (state === 'signalled' || !untilMs) return state;
  return `${state === 'timed_out' ? 'timed out at' : state + ' until'} ${formatTimestamp(+untilMs)}`;
}

const entryItem = entry => el('li', { class: entry.open && 'open' },
  el('p', { class: 'row' }, el('span', {}, entry.kind + ' ', nameOf(entry)), el('time', { class: 'quiet end' }, formatTimestamp(+entry.atMs))),
  el('p', { class: 'quiet' }, detailOf(entry)));

// recordView returns an element that shows a job from readJob under a heading.
export function recordView(job, ...heading) {
  const fact = (name, value) => value ? [el('dt', {}, name), el('dd', {}, value)] : [];
  const waits = job.entries.filter(entry => entry.open);
  return el('div', { class: 'record stack' },
    el('h3', {}, ...heading),
    el('dl', { class: 'facts' },
      ...fact('Status', job.status),
      ...fact('Waits for', waits.length && el('div', {}, ...waits.map(describeWait))),
      ...fact('Progress', job.progress && el('bdi', { class: 'mono' }, decodeBytes(job.progress))),
      ...fact('Ended', job.endedMs && formatTimestamp(+job.endedMs) + ' UTC'),
      ...fact('Result', job.result && el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Result' }, prettyJSON(decodeBytes(job.result, maxResultBytes))))),
    job.entries.length ? el('ol', { class: 'steps', tabindex: 0, 'aria-label': 'Steps and signals, with times in UTC' }, ...job.entries.map(entryItem)) : '');
}

const valueField = 'Value (JSON, optional)';

const refusals = {
  RECORD_OUTCOME_DUPLICATE: 'the event already has a signal with this name, which keeps its value',
  RECORD_OUTCOME_LATE: 'the event was cancelled, or all groups have finished it',
};

// confirmSignal opens the dialog that sends a signal to an event. It suggests the first signal that
// one of the event's jobs waits for.
export function confirmSignal({ topic, event, name, jobs, refresh }) {
  const awaited = jobs.flatMap(job => job.entries).find(entry => entry.open && entry.kind === 'Wait');
  confirmAction({
    title: `Send a signal to ${name}?`, verb: 'Send signal',
    text: 'The signal ends the waits for its name in all groups. It cannot be changed or sent again.',
    fields: { Name: awaited?.name ?? '', [valueField]: '' },
    async work(f) {
      const value = f[valueField].trim();
      try {
        if (value) JSON.parse(value); // a value that the worker cannot decode would fail every attempt
      } catch {
        throw new Failure('the value must be JSON', 'write a string with its quotes, as "yes"');
      }
      const { outcome } = await call('Records/Signal', { topic, event, name: f.Name, value: toBase64(value) });
      refresh();
      if (outcome in refusals) throw new Failure(refusals[outcome]);
      return 'Signal sent.';
    },
  });
}
