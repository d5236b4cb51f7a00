// The page of one job: its status, what it waits for, its error, its steps, its arguments and its result.
import { actionButtons, confirmJobAction } from './actions.js';
import { call, poll, overview, requireFound, unlessMissing, Failure } from './api.js';
import { attemptsView, describeWaitReason, errorText } from './attempts.js';
import { argumentsText, headerText, isWorkflow, prettyJSON, taskName, withoutEnvelope } from './events.js';
import { formatPlace, groupLink, groupOfPage, groupURL, link, parentLink, parsePlace, queueGroup, queueLink } from './links.js';
import { findJobs, isOpenWait, isUnfinished, isWork, readJob, statusBadge, updateChildren } from './record.js';
import { retryFrom, rewindableRows } from './rewind.js';
import { countDead, rowID, stepsView, visibleChildren } from './steps.js';
import { $, el, render, decodeBytes, fact, formatDuration, formatElapsed, formatUTC, int, now, pageURL, plural, printable, topicLink } from './words.js';

const { topic, group } = groupOfPage();
const parameters = new URLSearchParams(location.search);
const id = parameters.get('id') ?? '', place = parsePlace(parameters.get('at') ?? '');

const crumbs = group === queueGroup ? [link(pageURL('/ui/queues'), 'Queues'), queueLink(topic)]
  : [link(pageURL('/ui/topics'), 'Topics'), topicLink(topic), groupLink(topic, group)];
render($('#crumbs'), ...crumbs.flatMap(crumb => [crumb, ' / ']));
render($('#name'), printable(id || parameters.get('at') || 'Job'));

poll(overview);

let reference = place; // Once the job is found, this is its position, so the page never switches to a namesake.
let namesakes = 0;
let job; // the result of readJob, with the fields that actions.js needs, and its event as `stored`
let attempt = {}; // the job's entry in Jobs/List
const expanded = new Set();

async function locate() {
  const key = parameters.get('key');
  if (key && /^[\0-\xff]+$/.test(key)) return { messageId: id, orderingKey: btoa(key) };
  const [latest, ...others] = await findJobs(topic, group, id);
  namesakes = others.length;
  return latest ? { partition: latest.partition, handle: latest.handle } : { messageId: id };
}

// listedStates maps an event's standing to the state under which Jobs/List has it.
const listedStates = { EVENT_STANDING_IN_FLIGHT: 'running', EVENT_STANDING_RETRYING: 'retrying', EVENT_STANDING_DEAD: 'dead' };

// statusOfDeleted asks for a job by its ID, which outlasts an event that was cancelled before its due time.
async function statusOfDeleted(event) {
  const [latest] = id && event.handle ? await findJobs(topic, group, id) : [];
  if (latest && formatPlace(latest) === formatPlace(event)) return latest.status;
  throw new Failure('there is no such job', 'it may have been cancelled, have expired, or still be in an outbox', 'not_found');
}

// childrenToLoad omits the folded children whose success the parent has stored.
function childrenToLoad(row) {
  const visible = new Set(visibleChildren(row, expanded));
  return (row.children ?? []).filter(child => child.status !== 'succeeded' || visible.has(child));
}

const load = poll(requireFound(async () => {
  if (!id && !place) throw new Failure('the address must name a job', 'add its ID, as in &id=order-17', 'invalid_argument');
  const wanted = reference ?? await locate();
  const { event: stored, groups = [] } = await unlessMissing(call('Events/Get', { topic, event: wanted })) ?? {};
  if (stored) reference = { partition: stored.partition ?? 0, handle: stored.handle };
  const event = reference ?? wanted;
  const standing = groups.find(g => g.group === group)?.standing;
  const record = await readJob(topic, group, event);
  if (record.status === 'unknown') {
    render($('#status'));
    record.status = await statusOfDeleted(event);
  }
  await updateChildren(record.rows.flatMap(childrenToLoad));
  job = {
    ...record, topic, group, event, stored, listedState: listedStates[standing],
    name: printable((stored ? stored.messageId : id) || formatPlace(event)),
    isWorkflow: stored ? isWorkflow(stored) : record.hasHistory,
  };
  if (attempt.version !== attemptVersion()) attempt = {};
  show();
  loadAttempt();
}));

const attemptVersion = () => [job.listedState, job.status, job.failures, job.endedMs].join();

// loadAttempt adds what only a listing reports. That may scan many jobs, so it runs once for each state.
const loadAttempt = poll(async () => {
  if (!job?.listedState || attempt.version || job.listedState === 'retrying') return;
  const version = attemptVersion(), isDead = job.listedState === 'dead';
  const { partition = 0, position, messageId } = job.stored;
  const selector = { states: ['JOB_STATE_' + job.listedState.toUpperCase()], partition, idPrefix: messageId, fromMs: position.dueMs, toMs: +position.dueMs + 1 };
  const { jobs = [] } = await call('Jobs/List', { topic, group, selector, newestFirst: isDead, payloadBytes: 1, limit: 1000 });
  const listed = jobs.find(j => j.event.position.sequence === position.sequence);
  const letter = listed && isDead ? listed.number ?? 0 : undefined;
  const found = letter !== undefined && await unlessMissing(call('DeadLetters/Get', { select: { topic, group, partition, number: letter } }));
  if (version !== attemptVersion()) return;
  attempt = { ...listed, version, letter, reason: found?.letter?.reason };
  show();
});

const mono = text => text && el('bdi', { class: 'mono' }, text);
const block = (name, text) => el('pre', { dir: 'auto', tabindex: 0, 'aria-label': name }, text);
const heading = (...title) => el('div', { class: 'over' }, el('h2', {}, ...title));
const timeLeft = ms => formatDuration(ms - now());

function show() {
  job.letter = attempt.letter;
  document.title = `${job.name} · ${printable(topic)} · Almanac`;
  render($('#name'), job.name);
  render($('#status'), statusBadge(job));
  render($('#about'), namesakes ? link(groupURL(topic, group, { search: id }), `${plural(namesakes, 'older job has', 'older jobs have')} the same ID.`) : '');
  render($('#changes'), ...actionButtons(job));
  showSummary();
  showWaits();
  showError();
  showSteps();
  showAttempts();
  showData();
  showDetails();
}

const dueMs = () => +(job.stored?.position ?? job.event.handle)?.dueMs;

function showSummary() {
  const { stored = {}, status, endedMs, progress, restart, rows = [] } = job;
  const task = taskName(stored), parent = headerText(stored, 'almanac-parent');
  const elapsed = (isUnfinished(status) ? now() : +endedMs) - dueMs();
  const tab = ['cancelled', 'finished'].includes(status) ? 'all' : status;
  const unread = rows.filter(row => row.state === 'unread').length;
  const facts = [
    fact(job.isWorkflow ? 'Workflow' : 'Task', task && link(groupURL(topic, group, { jobs: tab, search: `task:"${task}"` }), task)),
    fact('Parent', parent && parentLink(parent)),
    fact('Due', formatUTC(dueMs())),
    fact('Restarts', restart && `${int(restart.run)}, the last at ${formatUTC(restart.at)}`),
    fact('Ended', formatUTC(endedMs)),
    fact(endedMs ? 'Total time' : 'Time so far', elapsed >= 0 && formatElapsed(elapsed)),
    fact('Unread signals', unread && int(unread)),
    fact('Worker', mono(printable(attempt.member ?? ''))),
    fact('Progress', mono(decodeBytes(progress))),
  ];
  render($('#summary'), ...facts.filter(pair => pair.length).map(pair => el('div', {}, ...pair)));
}

function describeChildren(children, named) {
  const unfinished = children.filter(child => isUnfinished(child.status)).length;
  const unknown = children.filter(child => !child.status).length;
  const count = unknown ? `up to ${int(unfinished + unknown)}` : int(unfinished);
  const dead = countDead(children);
  return [`Waits for ${count} of ${plural(children.length, 'child', 'children')} in `, named, dead ? `; ${plural(dead, 'is', 'are')} dead.` : '.'];
}

function describeWait({ kind, name, until, children = [] }) {
  const named = el('b', {}, el('bdi', {}, printable(name)));
  if (kind === 'children') return describeChildren(children, named);
  if (kind === 'sleep') return ['Sleeps in ', named, ` for another ${timeLeft(until)}, until ${formatUTC(until)}.`];
  return ['Waits for the signal ', named, until ? `. The timeout is in ${timeLeft(until)}, at ${formatUTC(until)}.` : ', without a timeout.'];
}

// expiryMs returns the time by which an untouched job must start, or 0. Any other may be exempt.
function expiryMs() {
  const { status, stored = {}, attempts = [], steps = [], signals = [] } = job;
  const isUntouched = ['pending', 'ready'].includes(status) && !attempts.length && !steps.length && !signals.length;
  const lifetimeMs = +headerText(stored, 'almanac-expires-ms');
  return isUntouched && lifetimeMs > 0 ? dueMs() + lifetimeMs : 0;
}

function showWaits() {
  const { status, cancelling, nextMs, rows = [] } = job;
  const lines = rows.filter(row => status !== 'ready' && isOpenWait(row)).map(describeWait);
  const next = +nextMs ? `in ${timeLeft(nextMs)}, at ${formatUTC(nextMs)}` : 'later';
  const general = {
    pending: `Falls due ${next}.`,
    ready: describeWaitReason(job.waitsFor, group === queueGroup ? 'queue' : 'group'),
    cancelled: job.expired && 'Expired: it could not start in time.',
    backoff: `The next attempt falls due ${next}.`,
    snoozed: !lines.length && `A worker has postponed the job. It falls due again ${next}.`,
    finished: 'The job has ended, but its outcome is not stored. Either a worker acked it, or it was skipped, or it was dead and then purged.',
  }[status];
  if (general) lines.push([general]);
  if (expiryMs()) lines.push([`It expires unless it starts by ${formatUTC(expiryMs())}.`]);
  if (cancelling && isUnfinished(status)) lines.unshift(['The workflow was asked to cancel, and can clean up before it ends.']);
  $('#waits').hidden = !lines.length;
  render($('#waits'), ...lines.map(line => el('p', {}, ...line)));
}

const deadReasons = {
  DEAD_REASON_ATTEMPTS: 'The job has used up its attempts.',
  DEAD_REASON_DELIVERIES: 'The job has reached its limit of deliveries, so it may be crashing its workers.',
  DEAD_REASON_GIVEN_UP: 'Its worker has ended the job without another retry.',
};

// failedStep returns the name of the step that caused an error. A workflow may have handled the
// failures of other steps.
function failedStep(error) {
  const row = job.rows?.findLast(row => row.state === 'failed' && row.text && error.includes(row.text));
  return error.match(/ \(in step "(.*?)"\)/)?.[1] ?? (row && printable(row.name));
}

function showError() {
  const error = errorText(job.error ?? attempt.error ?? ''), failures = job.failures ?? attempt.failures;
  const isDead = job.status === 'dead', step = failedStep(error);
  // A job keeps the text of an earlier failure while it proceeds or waits.
  $('#error').hidden = !isDead && (!failures || job.status === 'snoozed');
  $('#error').dataset.state = isDead ? 'dead' : 'backoff';
  render($('#error'), heading(isDead ? 'Error' : 'Last error', ...(step ? [' in step ', el('bdi', {}, step)] : [])),
    block('Error', error || 'no error reported'), attempt.reason ? el('p', { class: 'foot' }, deadReasons[attempt.reason] ?? '', attempt.blocksKey ? ' The later jobs of its key wait until you retry or purge it.' : '') : '');
}

// withRunningStep adds a row for the step that a workflow is running, because the history usually
// names a step only together with its outcome.
function withRunningStep(rows = []) {
  if (job.status !== 'running' || !job.hasHistory || rows.some(row => row.open && isWork(row))) return rows;
  const previous = rows.filter(row => row.end).toSorted((a, b) => a.end - b.end).at(-1);
  const at = Math.max(job.steps.at(-1).atMs, attempt.sinceMs ?? 0);
  return [...rows, { kind: 'step', name: '(current)', state: 'running', open: true, at, text: previous && `after ${printable(previous.name)}` }];
}

function showSteps() {
  const { steps, hasHistory, status, restart } = job;
  const rows = withRunningStep(job.rows);
  const notes = [
    job.isWorkflow && steps && !hasHistory && 'This node does not know the format of the history, so it shows the raw entries.',
    !job.isWorkflow && steps && 'A point marks when a step ended.',
    restart && `The workflow has restarted ${plural(restart.run, 'time')}. Earlier runs are not stored.`,
    status === 'running' && 'The name of a running step may appear only when it ends.',
  ];
  $('#timeline').hidden = !rows.length;
  render($('#steps-note'), notes.filter(Boolean).join(' '));
  if (!rows.length) return;
  const originMs = hasHistory || status === 'pending' ? undefined : dueMs();
  render($('#steps'), ...stepsView(rows, originMs, expanded, rewindableRows(job)));
}

function showAttempts() {
  const { attempts = [] } = job;
  $('#attempts').hidden = !attempts.length;
  render($('#attempts'), ...attemptsView(attempts));
}

function describeDeletion() {
  if (job.status === 'cancelled') return 'They were deleted together with the job\'s event.';
  return 'Retention has deleted the job\'s event, which had its name, arguments, key and parent. Filters by task, key or header omit this job.';
}

function showData() {
  const { stored, result, status, restart } = job;
  const section = (name, text, none) => [heading(name), text ? block(name, prettyJSON(text)) : el('p', { class: 'quiet' }, none)];
  const input = stored && !taskName(stored) ? 'Payload' : 'Arguments';
  if (restart) render($('#input'), ...section('Arguments of the last restart', withoutEnvelope(restart.args), 'None.'));
  else render($('#input'), ...section(input, stored && argumentsText(stored), stored ? 'None.' : describeDeletion()));
  render($('#output'), ...section('Result', decodeBytes(result), isUnfinished(status) ? 'The job has not ended yet.' : 'No result is stored.'));
}

function showDetails() {
  const { stored = {}, event, failures } = job;
  render($('#details'),
    ...fact('Topic', topicLink(topic)),
    ...fact('Position', event.handle && mono(formatPlace(event))),
    ...fact('Ordering key', mono(decodeBytes(stored.orderingKey))),
    ...fact('Deliveries', attempt.attempt && int(attempt.attempt)),
    ...fact('Failures', failures && int(failures)),
    ...fact('Running since', formatUTC(attempt.sinceMs)),
    ...fact('Headers', stored.headers && el('div', {}, ...stored.headers.map(h => el('p', {}, mono(`${printable(h.name)}: ${decodeBytes(h.value)}`))))));
}

$('#changes').addEventListener('click', e => {
  const { action } = e.target.dataset;
  if (action) confirmJobAction(action, job, load);
});

$('#steps').addEventListener('click', e => {
  const row = e.target.closest('li > .step:first-child, button')?.closest('li').dataset.id;
  if (!row) return;
  if (e.target.dataset.action === 'rewind') {
    retryFrom(job, job.rows.find(r => rowID(r) === row), load);
    return;
  }
  if (!expanded.delete(row)) expanded.add(row);
  showSteps();
  load(); // More children may be visible now.
});
