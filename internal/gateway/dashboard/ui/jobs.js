// The jobs on the page of a queue or a group. A tab selects their state, the search field filters
// them, and a table groups them by their last error. The user can retry, cancel or purge one job,
// or all selected ones.
import { actionButtons, confirmJobAction } from './actions.js';
import { call, poll, Failure } from './api.js';
import { changeJobs, countJobs } from './bulk.js';
import { argumentsText, eventName, isWorkflow, taskName } from './events.js';
import { formatPlace, groupOfPage, jobURL, link } from './links.js';
import { pager } from './pages.js';
import { findJobs, stateName, statusBadge } from './record.js';
import { parseSearch } from './search.js';
import { addWaits } from './waits.js';
import { $, $$, el, render, int, plural, formatDuration, formatElapsed, formatUTC, printable, now } from './words.js';

const parameters = new URLSearchParams(location.search);
const { topic, group } = groupOfPage();

// A page lists pageRows jobs. The table of errors has up to maxErrors rows.
const pageRows = 20, maxErrors = 12, previewBytes = 200;

const fromNow = ms => +ms > now() ? 'in ' + formatDuration(ms - now()) : 'now';
const ago = ms => formatDuration(now() - ms) + ' ago';
const mono = text => el('bdi', { class: text ? 'mono' : 'quiet', title: text || undefined }, text || '–');
const stateOf = j => j.state.replace('JOB_STATE_', '').toLowerCase();

// shortName abbreviates a generated ID in its middle, because siblings differ only at the end.
const shortName = event => eventName(event).replace(/^([0-9a-f]{8})[0-9a-f]{18}([0-9a-f]{6})/, '$1…$2');

const waitKinds = { receive: 'signal', wait: 'signal' };

function waitsCell({ waits }) {
  if (!waits) return mono('');
  if (!waits.length) return 'the end of a snooze';
  const text = printable(waits.map(({ kind, name }) => `${waitKinds[kind] ?? kind} ${name}`).join(', '));
  return el('bdi', { title: text }, text);
}

// A parent has no timeout either, but wakes to check its children.
const isEndless = ({ waits = [] }) => waits.length > 0 && waits.every(row => row.signals && !row.until);

// A column is [heading, function that returns the cell, classes].
const taskColumn = ['Task', j => mono(taskName(j.event)), 'task wide'];
const argumentsColumn = ['Arguments', j => mono(argumentsText(j.event, previewBytes)), ''];
const errorColumn = ['Last error', j => mono(printable(j.error ?? '')), ''];
const failuresColumn = ['Failures', j => int(j.failures ?? 0), 'n wide attempts'];
const retryColumns = [errorColumn, failuresColumn, ['Next attempt', j => fromNow(j.nextAttemptMs)]];
const dueColumn = ['Due', ({ event: { position: { dueMs } } }) => +dueMs > now() ? fromNow(dueMs) : ago(dueMs)];

// tabs describes each state of a job. Its changes apply to all selected jobs.
const tabs = {
  all: { none: 'No job is unfinished or dead.', changes: ['retry', 'cancel'], columns: [argumentsColumn, dueColumn] },
  pending: { none: 'No job is scheduled.', changes: ['cancel'], columns: [argumentsColumn, dueColumn] },
  ready: { none: 'No job is waiting for a worker.', changes: ['cancel'], columns: [argumentsColumn, failuresColumn, dueColumn] },
  running: {
    none: 'No job is running.', changes: ['cancel'],
    columns: [argumentsColumn, ['Worker', j => mono(printable(j.member ?? ''))], ['Running for', j => formatDuration(now() - j.sinceMs)]],
  },
  snoozed: {
    none: 'No job sleeps, waits or is snoozed.', changes: ['wake', 'cancel'],
    columns: [argumentsColumn.with(2, 'wide'), ['Waits for', waitsCell, 'waits'], ['Wakes at the latest', j => isEndless(j) ? 'no timeout' : fromNow(j.nextAttemptMs)]],
  },
  backoff: { none: 'No job is in backoff. A job whose backoff has ended is listed under Ready.', changes: ['retry', 'cancel'], columns: retryColumns },
  dead: { none: 'No job is dead.', changes: ['retry', 'purge'], columns: [errorColumn, failuresColumn, ['Died', j => ago(j.diedMs)]] },
  succeeded: {
    none: 'No succeeded job is stored. A job is listed here if it has a result, a step or progress.', changes: [],
    columns: [argumentsColumn, ['Total time', j => formatElapsed(j.endedMs - j.event.position.dueMs)], ['Ended', j => ago(j.endedMs)]],
  },
  expired: {
    none: 'No expired job is stored. A job expires if it has not started within its limit.', changes: [],
    columns: [argumentsColumn, dueColumn, ['Expired', j => ago(j.endedMs)]],
  },
};

const allStates = ['pending', 'ready', 'running', 'backoff', 'snoozed', 'dead'];

// Jobs in these states can only be listed.
const hasEnded = state => state === 'succeeded' || state === 'expired';

let tab; // undefined until firstTab or the user has chosen one
let pattern = parameters.get('error'); // the selected group of errors; null selects all of them
let listed = new Map(), reloadCounts;

const search = () => $('#search').value.trim();
const statesOfTab = () => tab === 'all' ? allStates : [tab];

// selection returns the part of a request that selects jobs. It throws if the search is invalid.
const selection = (states, errorPattern) => ({
  topic, group, selector: { ...parseSearch(search()), states: states.map(s => 'JOB_STATE_' + s.toUpperCase()), errorPattern: errorPattern ?? undefined },
});

function describeSelection(states) {
  const parts = ['State: ' + states.map(stateName).join(', ')];
  if (search()) parts.push('Search: ' + search());
  if (pattern !== null) parts.push('Last error: ' + (pattern || 'none reported'));
  return printable(parts.join('. ') + '.');
}

const idOf = ({ event: e, number, diedMs }) => [e.partition, e.position.dueMs, e.position.sequence, number, diedMs].join('/');
const isRejection = e => e instanceof Failure && ['not_found', 'invalid_argument'].includes(e.reason);
const pageStarts = history.state?.pageStarts ?? [];
const pages = pager($('#job-pages'), turnPage, pageStarts);

// rememberSelection stores the selection in the URL, and the page in the browser's history. After going
// back or reloading, "Purge all" therefore covers the same jobs.
function rememberSelection() {
  for (const [name, value] of Object.entries({ jobs: tab, search: search() || null, error: pattern })) {
    if (value === null) parameters.delete(name); else parameters.set(name, value);
  }
  history.replaceState({ pageStarts }, '', '?' + parameters);
}

function turnPage() {
  rememberSelection();
  load();
}

// readPage fills the current page, which takes several calls if few jobs match.
async function readPage(isWanted) {
  const jobs = [];
  let token = pages.from;
  try {
    const request = { ...selection(statesOfTab(), pattern), newestFirst: tab === 'dead', payloadBytes: previewBytes + 1 };
    do {
      const page = await call('Jobs/List', { ...request, token, limit: pageRows - jobs.length });
      jobs.push(...page.jobs ?? []);
      token = page.token;
    } while (token && jobs.length < pageRows && isWanted());
    if (tab === 'snoozed') await addWaits(topic, group, jobs);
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
  if (!page.jobs.length && pages.from) { pages.restart(); turnPage(); return; }
  listed = new Map(page.jobs.map(j => [idOf(j), j]));
  pages.show(page.token);
  const none = search() || pattern !== null ? 'No job in this list matches the filters.' : tabs[tab].none;
  render($('#no-jobs'), page.failure ?? (listed.size ? '' : none));
  showList();
});

// firstTab returns the tab in the URL, or else the worst state that has jobs. The group's counts
// only rule states out: a retrying job may be in backoff, running, ready or snoozed.
async function firstTab({ dead, retrying, inFlight, unfinished }) {
  const wanted = parameters.get('jobs');
  if (Object.hasOwn(tabs, wanted)) return wanted;
  if (dead && !['retrying', 'backoff', 'snoozed'].includes(wanted)) return 'dead';
  const possible = { backoff: retrying, running: inFlight, ready: unfinished, snoozed: retrying, succeeded: true };
  for (const name of Object.keys(possible).filter(name => possible[name])) {
    const { jobs } = await call('Jobs/List', { topic, group, selector: { states: ['JOB_STATE_' + name.toUpperCase()] }, limit: 1, payloadBytes: 1 });
    if (jobs) return name;
  }
  return 'all';
}

$('#search').value = parameters.get('search') ?? '';

// updateJobs receives the group's numbers of jobs, and a function that reloads them. Its first call
// selects a tab.
export async function updateJobs(counts, reload) {
  reloadCounts = reload;
  if (tab) return;
  const first = await firstTab(counts).catch(() => 'all'); // the list reports a lasting failure
  if (tab) return;
  tab = first;
  if (hasEnded(tab)) pattern = null;
  restart();
}

// restart discards the results of the previous tab or search, and loads the new ones.
function restart() {
  listed = new Map();
  counted = false;
  for (const b of $$('#tabs button')) b.setAttribute('aria-pressed', b.dataset.tab === tab);
  for (const b of $$('#bulk button')) b.hidden = !tabs[tab].changes.includes(b.dataset.change);
  $('#matches').hidden = true;
  render($('#no-jobs'), 'Searching…');
  rememberSelection();
  pages.show();
  showList();
  load();
  loadErrors();
}

// navigate shows the first page of a tab, with the current search.
function navigate(name) {
  if (name !== tab) pattern = null;
  tab = name;
  pages.restart();
  restart();
}

$('#tabs').addEventListener('click', e => {
  const name = e.target.closest('button')?.dataset.tab;
  if (!name) return;
  navigate(name);
  reloadCounts(); // The tab's number should agree with its new list.
});

// Every edit applies at once, so that a change never covers more jobs than the field describes.
$('#search').addEventListener('input', () => navigate(tab ?? 'all'));

// subjectOf converts a listed job to the form that actions.js takes.
function subjectOf(j) {
  const { event, cancelling, error } = j, state = stateOf(j);
  return {
    topic, group, cancelling, error, name: eventName(event), isWorkflow: isWorkflow(event),
    event: { partition: event.partition ?? 0, handle: event.position },
    status: event.state === 'EVENT_STATE_CANCELLED' && !hasEnded(state) ? 'cancelled' : state,
    letter: state === 'dead' ? j.number ?? 0 : undefined,
  };
}

function showList() {
  const columns = [
    ['Job', j => link(jobURL(topic, group, j.event), shortName(j.event)), 'event'],
    ['State', j => statusBadge(subjectOf(j)), 'status wide'],
    ...([...listed.values()].some(j => taskName(j.event)) ? [taskColumn] : []),
    ...tabs[tab].columns,
    ...(hasEnded(tab) ? [] : [[el('span', { class: 'vh' }, 'Actions'), j => el('div', {}, ...actionButtons(subjectOf(j))), 'actions']]),
  ].map(([heading, cell, classes = 'n wide fact']) => ({ heading, cell, classes }));
  const mayLackEvents = search() || [...listed.values()].some(j => !j.event.payload && !j.event.headers);
  $('#deleted-events').hidden = !hasEnded(tab) || !mayLackEvents;
  $('#list').hidden = !listed.size;
  render($('#list thead tr'), ...columns.map(c => el('th', { class: c.classes }, c.heading)));
  render($('#list tbody'), ...[...listed].map(([id, j]) => el('tr', { class: 'pick', 'data-id': id },
    ...columns.map(c => el('td', { class: c.classes }, c.cell(j))))));
}

const refresh = () => { reloadCounts(); load(); loadErrors(); };

$('#list tbody').addEventListener('click', ({ target }) => {
  const row = target.closest('tr'), { action } = target.dataset;
  if (action) confirmJobAction(action, subjectOf(listed.get(row.dataset.id)), refresh);
  else if (!target.closest('a, .actions') && getSelection().isCollapsed) $('a', row).click();
});

// ---- The job with the searched ID, in any state ----------------------------------------------------------------------

let enterPressed = false;

const loadByID = poll(async () => {
  const text = search();
  let found = [];
  try {
    if (text) found = await findJobs(topic, group, text);
    if (!found.length && /^id:./.test(text)) found = await findJobs(topic, group, parseSearch(text).idPrefix);
  } catch (e) {
    if (!isRejection(e)) throw e;
  }
  if (text !== search()) return;
  if (enterPressed && found.length === 1) location.href = jobURL(topic, group, found[0]);
  enterPressed = false;
  $('#by-id').hidden = !found.length;
  render($('#by-id'), ...found.slice(0, pageRows).map(job => el('p', { class: 'row' },
    'Job', link(jobURL(topic, group, job), job.messageId ?? formatPlace(job)), job.status ? statusBadge(job) : '',
    el('span', { class: 'quiet' }, 'due ' + formatUTC(job.handle.dueMs)))));
});

$('#search').addEventListener('input', loadByID);
$('#search').addEventListener('keydown', e => {
  enterPressed = e.key === 'Enter';
  if (enterPressed) loadByID();
});

// ---- Jobs by error, and changes of all selected jobs -----------------------------------------------------------------

let counted = false; // the table shows a complete count, which a partial one must not replace

// The count reads every job. It has its own polling loop, so that it does not delay the list.
const loadErrors = poll(async () => {
  if (!tab || hasEnded(tab)) return;
  const view = () => JSON.stringify([tab, search()]), requested = view();
  try {
    for await (const totals of countJobs(selection(statesOfTab(), null))) {
      if (view() !== requested) return;
      if (totals.complete || !counted) showErrors(totals);
    }
  } catch (e) {
    if (!isRejection(e)) throw e; // the list shows a rejection
  }
}, { scanNote: $('#errors-time') });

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
  render($('#matched'), pattern === null ? plural(count, 'job') + (complete ? '' : ' so far') : '');
  $('#by-error').hidden = pattern === null && (tab === 'snoozed' || !errors.some(e => e.pattern));
  $('#matches').hidden = !count && pattern === null;
}

$('#errors').addEventListener('change', e => {
  pattern = patternOf(e.target);
  render($('#matched'));
  render($('#choice'), describeSelection(statesOfTab()));
  pages.restart();
  turnPage();
});

$('#bulk').addEventListener('click', e => {
  const name = e.target.dataset.change;
  if (!name) return;
  // A retry of all states would also run the jobs that are snoozed until next week.
  const states = tab === 'all' && name === 'retry' ? ['backoff', 'dead'] : statesOfTab();
  changeJobs(name, selection(states, pattern), describeSelection(states), refresh);
});
