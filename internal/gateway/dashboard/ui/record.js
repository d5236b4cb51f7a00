// Reads the record of a job, and converts its steps, waits and signals to rows with these fields:
//
//   kind, name, state
//   call        its name in a workflow's history
//   at, end     when it began and ended; a row that has no end, and is not open, is a point in time
//   open        it has not ended yet
//   text        its value or its error, as printable text
//   until       the end of a sleep, or a timeout
//   signals     the names that it waits for
//   children    the jobs that it has started, as { queue, event, status, text, end }
//   attempts, start, errorType     for a step of a workflow; start is that of its last attempt
import { call, Failure } from './api.js';
import { childOf, readHistory } from './history.js';
import { parsePlace, queueGroup } from './links.js';
import { el, decodeBytes, parseJSON, printable } from './words.js';

// maxLoadedJobs is the limit of one call of Records/Load.
const maxLoadedJobs = 1000;

const statusOf = record => record.status.replace('JOB_STATUS_', '').toLowerCase();

export const isUnfinished = status => ['pending', 'ready', 'running', 'backoff', 'snoozed'].includes(status);

export const isOpenWait = row => row.state === 'sleeping' || row.state === 'waiting';

export const isWork = row => row.kind === 'step' || row.kind === 'transaction';

const stateNames = { snoozed: 'waiting', finished: 'outcome unknown' };

// stateName returns the dashboard's word for a state of the API.
export const stateName = state => stateNames[state] ?? state;

// statusBadge shows a job's status, or a job's state in a list.
export function statusBadge({ status, cancelling, expired }) {
  const plain = expired ? 'expired' : status, name = cancelling && isUnfinished(status) ? 'cancelling' : plain;
  return el('span', { class: 'badge', 'data-state': name }, stateName(name));
}

// taskChildren returns the children that a task's step has published, if it has. Each client has its
// own format for that step.
function taskChildren(value) {
  try {
    const v = parseJSON(value);
    if (!/^[0-9a-f]{32}$/.test(v.idPrefix ?? v.prefix)) return undefined;
    if (v.originalTopic) return v.keys.map((key, i) => childOf(v.originalTopic, v.idPrefix, i, atob(key))); // TypeScript
    if (v.original_topic) return v.keys.map((key, i) => childOf(v.original_topic, v.prefix, i, key)); // Python
    if (!v.topic || !(v.count <= maxLoadedJobs)) return undefined;
    return Array.from({ length: v.count }, (_, i) => childOf(v.topic, v.prefix, i, atob(v.keys?.[i] ?? ''))); // Go
  } catch {
    return undefined;
  }
}

// taskRow derives the state of a sleep or a wait, because the stored one only changes when the job runs.
function taskRow({ name, state, value, atMs, untilMs = 0 }, { steps, signals = [], endedMs, nowMs }) {
  const row = { name, at: +atMs, until: +untilMs };
  if (state === 'STEP_STATE_DONE') {
    const children = taskChildren(value);
    if (!children) return { ...row, kind: 'step', state: 'done', text: decodeBytes(value) };
    const open = children.length > 0 && !steps.some(step => step.name === name + '/outcomes/0');
    return { ...row, kind: 'children', children, open, state: open ? 'waiting' : 'done' };
  }
  const deadline = row.until || Infinity;
  const isSleep = ['STEP_STATE_SLEEPING', 'STEP_STATE_SLEPT'].includes(state);
  const signal = !isSleep && signals.find(s => s.name === name && +s.atMs <= deadline);
  row.kind = isSleep ? 'sleep' : 'wait';
  if (signal || state === 'STEP_STATE_SIGNALLED') return { ...row, state: 'received', end: Math.max(row.at, signal?.atMs ?? 0) };
  if (deadline <= +(endedMs ?? nowMs)) return { ...row, state: isSleep ? 'slept' : 'timed out', end: deadline };
  return { ...row, open: true, state: isSleep ? 'sleeping' : 'waiting', signals: isSleep ? undefined : [name] };
}

const describe = request => call('Records/Describe', request);

function signalState(signal, index, steps, history) {
  if (history) return history.received.has(index) ? 'read' : 'unread';
  if (steps[0]?.name === '#0') return 'sent'; // The history has an unknown format.
  return steps.some(row => row.state === 'received' && row.name === signal.name) ? 'read' : 'unread';
}

// rowsOf returns the rows of a JobRecord. For a workflow, it adds the last restart, if there was one.
export function rowsOf(record) {
  const history = readHistory(record);
  const steps = history?.rows ?? (record.steps ?? []).map(step => taskRow(step, record));
  for (const row of steps.filter(row => row.open && !isUnfinished(statusOf(record)))) {
    Object.assign(row, { open: false, state: 'unfinished', end: +record.endedMs || undefined });
  }
  const signals = (record.signals ?? []).map((s, index) => ({
    kind: 'signal', name: s.name, state: signalState(s, index, steps, history), at: +s.atMs, text: decodeBytes(s.value),
  }));
  return { hasHistory: !!history, restart: history?.restart, rows: [...steps, ...signals].toSorted((a, b) => a.at - b.at) };
}

// readJob returns a JobRecord with the fields of rowsOf.
export async function readJob(topic, group, event) {
  const { record } = await describe({ topic, group, event, steps: true });
  return { ...record, ...rowsOf(record), status: statusOf(record) };
}

// loadRecords returns the records of Records/Load. They only add to a page, so a failure returns none.
export async function loadRecords(request) {
  if (!request.events.length) return [];
  try {
    const { records = [] } = await call('Records/Load', request);
    return records;
  } catch (e) {
    if (e instanceof Failure) return [];
    throw e;
  }
}

// findJobs returns references to the jobs with an ID, or else with a place such as 3/1797834319439-0.
// Jobs with different ordering keys can share an ID. The first is the latest, and has a status.
export async function findJobs(topic, group, text) {
  const withStatus = (event, record) => ({ ...event, status: statusOf(record), cancelling: record.cancelling, expired: record.expired });
  const { record, matches = [] } = await describe({ topic, group, event: { messageId: text }, anyOrderingKey: true });
  const named = matches.map(match => ({ ...match, messageId: text }));
  if (named.length) return named.with(0, withStatus(named[0], record));
  const event = parsePlace(text);
  const placed = event && await describe({ topic, group, event });
  return placed && statusOf(placed.record) !== 'unknown' ? [withStatus(event, placed.record)] : [];
}

// succeededChildren keeps a page from loading the results of a large fan-out at every refresh.
const succeededChildren = new Map();
const childKey = child => `${child.queue} ${child.event.messageId}`;

// updateChildren adds the current status and outcome to children. A child keeps those that its parent
// has stored if it has expired, or if the user may not read its queue.
export async function updateChildren(children) {
  for (const child of children) Object.assign(child, succeededChildren.get(childKey(child)));
  const others = children.filter(child => !succeededChildren.has(childKey(child)));
  for (const [topic, list] of Map.groupBy(others.slice(-maxLoadedJobs), child => child.queue)) {
    const request = { topic, group: queueGroup, events: list.map(child => child.event), summary: true };
    const records = await loadRecords(request);
    for (const record of records.filter(r => statusOf(r) !== 'unknown')) {
      const child = list[record.index ?? 0];
      if (child.status && statusOf(record) === 'finished') continue;
      child.status = statusOf(record);
      child.end = +record.endedMs || undefined;
      child.text = ['dead', 'backoff'].includes(child.status) ? printable(record.error ?? '') : decodeBytes(record.result, 200);
      if (record.expired) child.text = 'expired';
      if (child.status === 'succeeded') succeededChildren.set(childKey(child), child);
    }
  }
}
