// The jobs on the page of a consumer group. A tab selects their state, the search field filters
// them, and a table groups them by their last error. The user can retry, cancel or purge one job,
// or all selected ones.
import { call, callStream, hasLevel, poll, Failure } from './api.js';
import { confirmAction } from './ask.js';
import { jobStatesLevel } from './backlog.js';
import { changeJobs, countJobs } from './bulk.js';
import { eventName, prettyJSON, taskName } from './events.js';
import { pager } from './pages.js';
import { confirmSignal, readJob, recordView } from './record.js';
import { parseSearch } from './search.js';
import { $, $$, el, render, int, plural, formatDuration, formatTimestamp, decodeBytes, printable, now } from './words.js';

const parameters = new URLSearchParams(location.search), topic = parameters.get('topic') ?? '', group = parameters.get('name') ?? '';

// A page lists pageRows jobs. The table of errors has up to maxErrors rows.
const pageRows = 20, maxErrors = 12, maxPayloadBytes = 64 << 10;

const fromNow = ms => +ms > now() ? 'in ' + formatDuration(ms - now()) : 'now';

const stateOf = j => j.state.replace('JOB_STATE_', '').toLowerCase();
const nextAttempt = ['Next attempt', j => fromNow(j.nextAttemptMs)];

// tabs describes each state of a job. Its actions apply to one job, and its changes to all selected
// ones. Its columns are [heading, function that returns the cell].
const tabs = {
  all: { none: `${printable(group)} has no jobs.`, changes: ['retry', 'cancel'], columns: [['State', stateOf]] },
  pending: { none: 'No event is scheduled.', actions: ['cancel'], changes: ['cancel'], columns: [['Due', j => fromNow(j.event.position.dueMs)]] },
  ready: { none: 'No job is waiting for a member.', actions: ['cancel'], changes: ['cancel'], columns: [['Due', j => formatDuration(now() - j.event.position.dueMs) + ' ago']] },
  running: {
    none: 'No member is processing an event.', actions: ['cancel'], changes: ['cancel'],
    columns: [['Member', j => el('bdi', {}, printable(j.member ?? '') || '–')], ['Running for', j => formatDuration(now() - j.sinceMs)], ['Deadline', j => fromNow(j.deadlineMs)]],
  },
  backoff: { none: 'No job is in backoff. A job whose backoff has ended is listed under Ready.', actions: ['retry', 'cancel'], changes: ['retry', 'cancel'], columns: [nextAttempt] },
  snoozed: { none: 'No job is snoozed.', actions: ['retry', 'cancel'], changes: ['retry', 'cancel'], columns: [nextAttempt] },
  retrying: { none: 'No job is waiting for another attempt.', actions: ['retry', 'cancel'], changes: [], columns: [nextAttempt] },
  dead: { none: `${printable(group)} has no dead letters.`, actions: ['redrive', 'purge'], changes: ['retry', 'purge'], columns: [['Dead-lettered', j => formatDuration(now() - j.diedMs) + ' ago']] },
};

const allStates = ['pending', 'ready', 'running', 'backoff', 'snoozed', 'dead'];

// Below jobStatesLevel, a node lists only three states, and changes only dead jobs in bulk.
let hasAllStates = true;
const offeredTabs = () => hasAllStates ? ['all', ...allStates] : ['running', 'retrying', 'dead'];
const offeredChanges = () => hasAllStates || tab === 'dead' ? tabs[tab].changes : [];

let tab; // undefined until firstTab or the user has chosen one
let pattern = null; // the selected group of errors; null selects all of them
let opened = null; // { id, content, job } of the job whose details are shown
let listed = new Map(), reloadCounts;

const search = () => $('#search').value.trim();
const statesOfTab = () => tab === 'all' ? allStates : [tab];

// selection returns the part of a request that selects jobs. It throws if the search is invalid.
const selection = (states, errorPattern) => ({
  topic, group, selector: { ...parseSearch(search()), states: states.map(s => 'JOB_STATE_' + s.toUpperCase()), errorPattern: errorPattern ?? undefined },
});

function describeSelection(states) {
  const parts = ['State: ' + states.join(', ')];
  if (search()) parts.push('Search: ' + search());
  if (pattern !== null) parts.push('Last error: ' + (pattern || 'none reported'));
  return printable(parts.join('. ') + '.');
}

const letterOf = j => ({ topic, group, partition: j.event.partition ?? 0, number: j.number ?? 0 });
const refOf = ({ event }) => ({ partition: event.partition ?? 0, handle: event.position });
const idOf = ({ event: e, number, diedMs }) => [e.partition, e.position.dueMs, e.position.sequence, number, diedMs].join('/');
const isCancelled = j => j.event.state === 'EVENT_STATE_CANCELLED';
const actionsOf = j => tabs[stateOf(j)].actions.filter(name => name === 'purge' || !isCancelled(j));
const isRejection = e => e instanceof Failure && ['not_found', 'invalid_argument', 'unimplemented'].includes(e.reason);
const pages = pager($('#job-pages'), () => load());

// readPage fills the current page, which takes several calls if few jobs match.
async function readPage(isWanted) {
  const jobs = [];
  let token = pages.from;
  try {
    const request = { ...selection(statesOfTab(), pattern), newestFirst: tab === 'dead', payloadBytes: 201 };
    do {
      const page = await call('Jobs/List', { ...request, token, limit: pageRows - jobs.length });
      jobs.push(...page.jobs ?? []);
      token = page.token;
    } while (token && jobs.length < pageRows && isWanted());
    return { jobs, token };
  } catch (e) {
    if (!isRejection(e)) throw e;
    return { jobs: [], failure: e.message };
  }
}

const load = poll(async () => {
  if (!tab) return;
  const view = () => JSON.stringify([tab, search(), pattern, pages.from]), requested = view();
  const page = await readPage(() => view() === requested);
  if (view() !== requested) return; // the user has moved on, and another run follows
  if (!page.jobs.length && pages.from) { pages.restart(); load(); return; }
  listed = new Map(page.jobs.map(j => [idOf(j), j]));
  pages.show(page.token);
  const none = search() || pattern !== null ? 'No job matches.' : tabs[tab].none;
  render($('#no-jobs'), page.failure ?? (listed.size ? '' : none));
  showList();
});

// firstTab returns the tab in the URL, or else the worst state that has jobs. The group's counts
// only rule states out: a retrying job may be in backoff, running, ready or snoozed.
async function firstTab({ dead, retrying, inFlight, unfinished }) {
  const wanted = parameters.get('jobs');
  if (offeredTabs().includes(wanted)) return wanted;
  if (dead && !['retrying', 'backoff', 'snoozed'].includes(wanted)) return 'dead';
  if (!hasAllStates) return inFlight && !retrying ? 'running' : 'retrying';
  const possible = { backoff: retrying, running: inFlight, ready: unfinished, snoozed: retrying };
  for (const name of Object.keys(possible).filter(name => possible[name])) {
    const { jobs } = await call('Jobs/List', { topic, group, selector: { states: ['JOB_STATE_' + name.toUpperCase()] }, limit: 1, payloadBytes: 1 });
    if (jobs) return name;
  }
  return 'all';
}

$('#search').value = parameters.get('search') ?? '';

// updateJobs receives the group's numbers of jobs, and a function that reloads them. It selects a tab
// at first, and again if a finalized upgrade removes the current one.
export async function updateJobs(counts, reload) {
  reloadCounts = reload;
  render($('#dead-count'), counts.dead ? int(counts.dead) : '');
  hasAllStates = await hasLevel(jobStatesLevel).catch(() => hasAllStates);
  for (const b of $$('#tabs button')) b.hidden = !offeredTabs().includes(b.dataset.tab);
  if (offeredTabs().includes(tab)) return;
  const first = await firstTab(counts).catch(() => 'all'); // the list reports a lasting failure
  if (offeredTabs().includes(tab)) return;
  tab = first;
  restart();
}

// restart discards the results of the previous tab or search, and loads the new ones.
function restart() {
  opened = null;
  listed = new Map();
  counted = false;
  for (const b of $$('#tabs button')) b.setAttribute('aria-pressed', b.dataset.tab === tab);
  for (const b of $$('#bulk button')) b.hidden = !offeredChanges().includes(b.dataset.change);
  $('#matches').hidden = true;
  render($('#no-jobs'), 'Searching…');
  pages.restart();
  pages.show();
  showList();
  load();
  loadErrors();
}

// navigate shows a tab with the current search, and records both in the URL.
function navigate(name) {
  if (name !== tab) pattern = null;
  tab = name;
  restart();
  parameters.set('jobs', tab);
  if (search()) parameters.set('search', search()); else parameters.delete('search');
  history.replaceState(null, '', '?' + parameters);
}

$('#tabs').addEventListener('click', e => {
  const name = e.target.closest('button')?.dataset.tab;
  if (name) navigate(name);
});

// Every edit applies at once, so that a change never covers more jobs than the field describes.
$('#search').addEventListener('input', () => navigate(tab ?? 'all'));

function showList() {
  const { columns } = tabs[tab], heading = (text, kind) => el('th', { class: kind }, text);
  const hasTasks = [...listed.values()].some(j => taskName(j.event));
  $('#list').hidden = !listed.size;
  render($('#list thead tr'), heading('Event', 'event'), ...(hasTasks ? [heading('Task', 'task')] : []), heading('Last error'), heading('Attempt', 'n wide attempts'), heading('Failures', 'n wide attempts'),
    ...columns.map(([name]) => heading(name, 'n wide fact')), el('th', { class: 'actions' }, el('span', { class: 'vh' }, 'Actions')));
  const colspan = $$('#list th').filter(th => th.checkVisibility()).length;
  render($('#list tbody'), ...[...listed].flatMap(([id, j]) => [
    el('tr', { class: 'pick', 'data-id': id, 'aria-current': id === opened?.id && 'true' },
      el('td', {}, el('button', { class: 'plain mono', type: 'button', 'aria-expanded': String(id === opened?.id) }, el('bdi', {}, eventName(j.event))),
        ...(isCancelled(j) ? [el('span', { class: 'late' }, ' cancelled')] : [])),
      ...(hasTasks ? [el('td', { class: 'mono' }, el('bdi', {}, taskName(j.event) || '–'))] : []),
      el('td', { class: j.error ? 'mono' : 'quiet' }, el('bdi', {}, printable(j.error ?? '') || '–')),
      el('td', { class: 'n wide' }, int(j.attempt ?? 0)), el('td', { class: 'n wide' }, int(j.failures ?? 0)), ...columns.map(([, cell]) => el('td', { class: 'n wide' }, cell(j))),
      el('td', { class: 'actions' }, ...actionsOf(j).map(name => el('button', { type: 'button', 'data-action': name, class: actions[name].danger && 'danger' }, actions[name].verb + '…')))),
    ...(id === opened?.id ? [el('tr', { id: 'job', 'data-id': 'details' }, el('td', { colspan }, opened.content.cloneNode(true), ...recordSection(opened.job)))] : []),
  ]));
}

const recordSection = job => [
  job?.stored ? recordView(job, 'Steps and signals') : '',
  job?.takesSignals ? el('button', { type: 'button', id: 'signal' }, 'Send a signal…') : '',
];

const loadRecord = poll(async () => {
  const mine = opened, j = listed.get(mine?.id);
  if (!j) return;
  mine.job = await readJob(topic, group, refOf(j));
  showList();
});

function signalOpenedJob() {
  const j = listed.get(opened.id);
  confirmSignal({ topic, event: refOf(j), name: eventName(j.event), jobs: [opened.job], refresh });
}

$('#list tbody').addEventListener('click', async click => {
  if (click.target.id === 'signal') { signalOpenedJob(); return; }
  const id = click.target.closest('tr').dataset.id, j = listed.get(id), action = click.target.closest('button')?.dataset.action;
  if (!j) return;
  if (action) { confirmJobAction(actions[action], j); return; }
  const mine = opened = id === opened?.id ? null : { id, content: el('p', { class: 'quiet' }, 'Loading…') };
  showList();
  if (!mine) return;
  loadRecord();
  mine.content = await details(j);
  showList();
});

const reasons = { DEAD_REASON_ATTEMPTS: 'it reached the maximum number of failures', DEAD_REASON_DELIVERIES: 'it reached the maximum number of deliveries', DEAD_REASON_GIVEN_UP: 'a member nacked it without a retry' };

// details returns an element that describes a job. It fetches the event, because the list has only
// the start of the payload.
async function details(j) {
  let e = j.event, reason, failure;
  try {
    ({ event: e, reason } = j.diedMs ? (await call('DeadLetters/Get', { select: letterOf(j) })).letter : await call('Events/Get', { topic, event: refOf(j) }));
  } catch (f) {
    if (!(f instanceof Failure)) throw f;
    failure = f.message;
  }
  const fact = (name, value) => value ? [el('dt', {}, name), el('dd', {}, value)] : [], time = ms => +ms && formatTimestamp(+ms) + ' UTC';
  const bytes = data => el('bdi', { class: 'mono' }, decodeBytes(data, maxPayloadBytes));
  const block = (name, text) => el('div', {}, el('h3', {}, name), el('pre', { dir: 'auto', tabindex: 0, 'aria-label': name }, text));
  return el('div', { class: 'split' },
    el('div', { class: 'stack' }, block('Last error', printable(j.error ?? '') || 'no error reported'), block('Payload', prettyJSON(decodeBytes(e.payload, maxPayloadBytes)) || 'no payload'),
      ...(failure ? [el('p', { class: 'late' }, 'The payload may be incomplete: ' + failure)] : [])),
    el('dl', { class: 'facts' }, ...fact('Event', el('bdi', { class: 'mono' }, eventName(e))), ...fact('Due', time(e.position.dueMs)), ...fact('Attempts', `${int(j.attempt ?? 0)}, of which ${int(j.failures ?? 0)} failed`),
      ...fact('Member', j.member && el('bdi', {}, printable(j.member))), ...fact('Running since', time(j.sinceMs)), ...fact('Deadline', time(j.deadlineMs)), ...fact('Next attempt', time(j.nextAttemptMs)),
      ...fact('Dead-lettered', j.diedMs && `${time(j.diedMs)}, because ${reasons[reason] ?? 'of the group\'s policy'}`),
      ...fact('Ordering key', e.orderingKey && bytes(e.orderingKey)), ...(e.headers ?? []).flatMap(h => fact(el('bdi', {}, printable(h.name)), bytes(h.value)))));
}

// ---- Changes of one job ----------------------------------------------------------------------------------------------

const totalDone = parts => +(parts.at(-1)?.done ?? 0);
const refresh = () => { reloadCounts(); load(); loadErrors(); loadRecord(); };

// changeLetter redrives or purges one dead letter.
async function changeLetter(method, j) {
  if (!totalDone(await callStream(method, { select: letterOf(j) }, null))) throw new Failure('the dead letter no longer exists, or its event was cancelled');
}

// actions describes the buttons of a job. work makes the change, and returns a message about it.
const actions = {
  retry: {
    verb: 'Retry', text: `${printable(group)} will receive the event now, instead of after its backoff or snooze.`,
    async work(j) { await call('Jobs/Retry', { topic, group, event: refOf(j) }); return `${printable(group)} will receive the event again.`; },
  },
  redrive: {
    verb: 'Retry', text: `${printable(group)} will receive the event again, as if it had never failed.`,
    async work(j) {
      await changeLetter('DeadLetters/Redrive', j);
      return `${printable(group)} will receive the event again.`;
    },
  },
  cancel: {
    verb: 'Cancel', danger: true, text: 'This cancels the event for all groups of the topic, and none of them will receive it again. A member that is processing it may still finish. This cannot be undone.',
    async work(j) {
      const { results: [{ answer }] } = await call('Events/Cancel', { topic, events: [refOf(j)] });
      if (answer === 'EVENT_ANSWER_NOT_FOUND') throw new Failure('the event no longer exists');
      return 'Cancelled. The event will not be delivered again.';
    },
  },
  purge: {
    verb: 'Purge', danger: true, text: `${printable(group)} will never receive the event again. This cannot be undone.`,
    async work(j) { await changeLetter('DeadLetters/Purge', j); return 'Purged 1 dead letter.'; },
  },
};

const confirmJobAction = ({ verb, danger, text, work }, j) => confirmAction({
  title: `${verb} ${eventName(j.event)}?`, text, verb: verb + ' 1 job', danger, work: () => work(j).finally(refresh),
});

// ---- Jobs by error, and changes of all selected jobs -----------------------------------------------------------------

let counted = false; // the table shows a complete count, which a partial one must not replace

// The count reads every job. It has its own polling loop, so that it does not delay the list.
const loadErrors = poll(async () => {
  if (!tab) return;
  const view = () => JSON.stringify([tab, search()]), requested = view();
  try {
    for await (const totals of countJobs(selection(statesOfTab(), null))) {
      if (view() !== requested) return;
      if (totals.complete || !counted) showErrors(totals);
    }
  } catch (e) {
    if (!isRejection(e)) throw e; // the list shows a rejection
  }
});

function errorRow(e) {
  const all = e.pattern === null;
  const text = e.pattern ? el('code', { title: printable(e.example) }, el('bdi', {}, printable(e.pattern))) : 'No error reported';
  return el('tr', { 'data-id': all ? 'all' : '=' + e.pattern },
    el('td', {}, el('label', {}, el('input', { type: 'radio', name: 'error', 'data-all': all && '', value: e.pattern ?? '' }), all ? 'Any error' : text)),
    el('td', { class: 'n' }, int(e.count)), el('td', { class: 'n wide' }, e.lastFailedMs ? formatDuration(now() - e.lastFailedMs) + ' ago' : '–'));
}

const patternOf = radio => 'all' in radio.dataset ? null : radio.value;

function showErrors({ count, errors, complete }) {
  counted = complete;
  const shown = errors.filter((e, i) => i < maxErrors || e.pattern === pattern);
  if (pattern !== null && !shown.some(e => e.pattern === pattern)) shown.push({ pattern, example: '', count: 0 });
  const all = { pattern: null, count, lastFailedMs: Math.max(0, ...errors.map(e => e.lastFailedMs)) };
  render($('#errors tbody'), ...[all, ...shown].map(errorRow));
  for (const radio of $$('#errors input')) radio.checked = patternOf(radio) === pattern;
  const others = shown.reduce((n, e) => n - e.count, count);
  const notes = [
    !complete && 'Still counting…',
    shown.some(e => e.pattern.includes('#')) && '# stands for a number or an ID.',
    others && `${plural(others, 'job has', 'jobs have')} rarer errors, which a search finds.`,
  ];
  render($('#counted'), notes.filter(Boolean).join(' '));
  render($('#choice'), describeSelection(statesOfTab()));
  $('#matches').hidden = !count && pattern === null;
}

$('#errors').addEventListener('change', e => {
  pattern = patternOf(e.target);
  render($('#choice'), describeSelection(statesOfTab()));
  pages.restart();
  load();
});

$('#bulk').addEventListener('click', e => {
  const name = e.target.dataset.change;
  if (!name) return;
  // A retry of all states would also run the jobs that are snoozed until next week.
  const states = tab === 'all' && name === 'retry' ? ['backoff', 'dead'] : statesOfTab();
  changeJobs(name, selection(states, pattern), describeSelection(states), refresh);
});
