// The jobs on the page of a consumer group: one tab each for the running, the retrying and the dead
// ones. The user can retry, cancel or purge one job. Dead letters are also grouped by their last
// error, and can be redriven or purged together.
import { call, callStream, poll, Failure } from './api.js';
import { confirmAction, toast } from './ask.js';
import { eventName, prettyJSON } from './events.js';
import { pager } from './pages.js';
import { $, $$, el, render, int, plural, formatDuration, formatTimestamp, decodeBytes, printable, now } from './words.js';

const parameters = new URLSearchParams(location.search), topic = parameters.get('topic') ?? '', group = parameters.get('name') ?? '';

// A page lists pageRows jobs. The table of errors has up to maxErrors rows, and counts the first
// maxCounted dead letters.
const pageRows = 20, maxErrors = 12, maxCounted = 200, maxPayloadBytes = 64 << 10;

const fromNow = ms => +ms > now() ? 'in ' + formatDuration(ms - now()) : 'now';

// tabs describes each state of a job. Its columns are [heading, function that returns the cell].
const tabs = {
  running: {
    none: 'No member is processing an event.', actions: ['cancel'],
    columns: [['Member', j => el('bdi', {}, printable(j.member ?? '') || '–')], ['Running for', j => formatDuration(now() - j.sinceMs)], ['Deadline', j => fromNow(j.deadlineMs)]],
  },
  retrying: { none: 'No event is waiting for a retry.', actions: ['retry', 'cancel'], columns: [['Next attempt', j => fromNow(j.nextAttemptMs)]] },
  dead: { none: `${printable(group)} has no dead letters.`, actions: ['redrive', 'purge'], columns: [['Dead-lettered', j => formatDuration(now() - j.diedMs) + ' ago']] },
};

let tab; // undefined until the group's counts are known
let error = null; // the error by which dead letters are filtered; null selects all of them
let opened = null; // { id, content } of the job whose details are shown
let listed = new Map(), reloadCounts;

const selection = () => ({ topic, group, ...(error === null ? {} : { error }) });
const letterOf = j => ({ topic, group, partition: j.event.partition ?? 0, number: j.number ?? 0 });
const refOf = ({ event }) => ({ partition: event.partition ?? 0, handle: event.position });
const idOf = ({ event: e, number }) => [e.partition, e.position.dueMs, e.position.sequence, number].join('/');
const isCancelled = j => j.event.state === 'EVENT_STATE_CANCELLED';
const actionsOf = j => tabs[tab].actions.filter(name => name === 'purge' || !isCancelled(j));
const pages = pager($('#job-pages'), () => load());

const load = poll(async () => {
  if (!tab) return;
  const request = () => ({ ...selection(), state: 'JOB_STATE_' + tab.toUpperCase(), token: pages.from, limit: pageRows, payloadBytes: 201 }), sent = request();
  let page, sample;
  try {
    [page, sample] = await Promise.all([call('Jobs/List', sent), tab === 'dead' && call('Jobs/List', { topic, group, state: sent.state, limit: maxCounted, payloadBytes: 1 })]);
  } catch (e) {
    if (!(e instanceof Failure) || !['not_found', 'invalid_argument', 'unimplemented'].includes(e.reason)) throw e;
    page = { failure: e.message };
  }
  if (JSON.stringify(sent) !== JSON.stringify(request())) return; // the user has moved on, and another run follows
  if (!page.jobs && pages.from) { pages.restart(); load(); return; }
  listed = new Map((page.jobs ?? []).map(j => [idOf(j), j]));
  pages.show(page.token);
  render($('#no-jobs'), page.failure ?? (listed.size ? '' : error === null ? tabs[tab].none : 'No dead letter has this error.'));
  $('#letters').hidden = !sample?.jobs;
  if (sample?.jobs) showErrors(sample);
  showList();
});

// updateJobs receives the group's number of jobs in each state, and a function that reloads them.
// Its first call selects the tab: the one in the URL, or else the worst state that has jobs.
export function updateJobs(counts, reload) {
  reloadCounts = reload;
  render($('#dead-count'), counts.dead ? int(counts.dead) : '');
  if (tab) return;
  const names = Object.keys(tabs).toReversed();
  selectTab(names.find(name => name === parameters.get('jobs')) ?? names.find(name => counts[name]) ?? 'dead');
}

function selectTab(name) {
  [tab, error, opened, listed] = [name, null, null, new Map()];
  for (const b of $$('#tabs button')) b.setAttribute('aria-pressed', b.dataset.tab === tab);
  $('#letters').hidden = true;
  render($('#no-jobs'));
  pages.restart();
  pages.show();
  showList();
  load();
}

$('#tabs').addEventListener('click', e => {
  const name = e.target.closest('button')?.dataset.tab;
  if (!name) return;
  parameters.set('jobs', name);
  history.replaceState(null, '', '?' + parameters);
  selectTab(name);
});

function showList() {
  const { columns } = tabs[tab], heading = (text, kind) => el('th', { class: kind }, text);
  $('#list').hidden = !listed.size;
  render($('#list thead tr'), heading('Event', 'event'), heading('Last error'), heading('Attempt', 'n wide attempts'), heading('Failures', 'n wide attempts'),
    ...columns.map(([name]) => heading(name, 'n wide fact')), el('th', { class: 'actions' }, el('span', { class: 'vh' }, 'Actions')));
  const colspan = $$('#list th').filter(th => th.checkVisibility()).length;
  render($('#list tbody'), ...[...listed].flatMap(([id, j]) => [
    el('tr', { class: 'pick', 'data-id': id, 'aria-current': id === opened?.id && 'true' },
      el('td', {}, el('button', { class: 'plain mono', type: 'button', 'aria-expanded': String(id === opened?.id) }, el('bdi', {}, eventName(j.event))),
        ...(isCancelled(j) ? [el('span', { class: 'late' }, ' cancelled')] : [])),
      el('td', { class: j.error ? 'mono' : 'quiet' }, el('bdi', {}, printable(j.error ?? '') || '–')),
      el('td', { class: 'n wide' }, int(j.attempt ?? 0)), el('td', { class: 'n wide' }, int(j.failures ?? 0)), ...columns.map(([, cell]) => el('td', { class: 'n wide' }, cell(j))),
      el('td', { class: 'actions' }, ...actionsOf(j).map(name => el('button', { type: 'button', 'data-action': name, class: actions[name].danger && 'danger' }, actions[name].verb + '…')))),
    ...(id === opened?.id ? [el('tr', { id: 'job', 'data-id': 'details' }, el('td', { colspan }, opened.content.cloneNode(true)))] : []),
  ]));
}

$('#list tbody').addEventListener('click', async click => {
  const id = click.target.closest('tr').dataset.id, j = listed.get(id), action = click.target.closest('button')?.dataset.action;
  if (!j) return;
  if (action) { confirmJobAction(actions[action], j); return; }
  const mine = opened = id === opened?.id ? null : { id, content: el('p', { class: 'quiet' }, 'Loading…') };
  showList();
  if (!mine) return;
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
const refresh = () => { reloadCounts(); load(); };

// changeLetter redrives or purges one dead letter.
async function changeLetter(method, j) {
  if (!totalDone(await callStream(method, { select: letterOf(j) }, null))) throw new Failure('the dead letter no longer exists, or its event was cancelled');
}

// actions describes the buttons of a job. work makes the change, and returns a message about it.
const actions = {
  retry: {
    verb: 'Retry', text: `${printable(group)} will receive the event now, instead of after its backoff.`,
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

// ---- Dead letters by error -------------------------------------------------------------------------------------------

function showErrors({ jobs, token }) {
  const byError = Map.groupBy(jobs, j => j.error ?? '');
  if (error !== null && !byError.has(error)) byError.set(error, [...listed.values()]);
  const row = (e, description, found) => el('tr', { 'data-id': e === null ? 'all' : '=' + e }, el('td', {}, el('label', {}, el('input', { type: 'radio', name: 'error', 'data-all': e === null && '', value: e ?? '' }), description)),
    el('td', { class: 'n' }, int(found.length) + (token ? '+' : '')), el('td', { class: 'n wide' }, found.length ? formatDuration(now() - Math.max(...found.map(j => +j.diedMs))) + ' ago' : '–'));
  render($('#errors tbody'), row(null, 'Any error', jobs), ...[...byError].toSorted(([, a], [, b]) => b.length - a.length).slice(0, maxErrors).map(([e, found]) => row(e, e ? el('code', {}, el('bdi', {}, printable(e))) : 'No error reported', found)));
  for (const r of $$('#errors input')) r.checked = error === null ? 'all' in r.dataset : !('all' in r.dataset) && r.value === error;
  render($('#counted'), token ? `Only the first ${jobs.length} are counted.` : '');
  render($('#choice'), `Redrive delivers ${error === null ? 'all events' : 'the events with this error'} to ${printable(group)} again. Purge removes them from the dead-letter queue.`);
}

$('#errors').addEventListener('change', e => { error = 'all' in e.target.dataset ? null : e.target.value; pages.restart(); load(); });

// withDryRun returns a click handler. The handler calls dryRun, which counts the affected events
// and returns the options of a confirmation dialog, and then opens that dialog. If the dry run
// fails, the handler shows the error instead.
const withDryRun = dryRun => async () => {
  try {
    confirmAction(await dryRun());
  } catch (e) {
    if (!(e instanceof Failure)) throw e;
    toast(e.message);
  }
};

const errorSuffix = () => error === null ? '' : ` Their last error: ${printable(error) || 'none reported'}`;

$('#redrive').addEventListener('click', withDryRun(async () => {
  const select = selection(), n = plural(totalDone(await callStream('DeadLetters/Redrive', { select, dryRun: true }, null)), 'dead letter');
  return {
    title: `Redrive ${n}?`, text: `${printable(group)} will receive the selected events again.${errorSuffix()}`, verb: 'Redrive ' + n, fields: { 'Maximum events per second': '100' },
    async work(f) {
      const rate = Number(f['Maximum events per second']);
      if (!Number.isInteger(rate) || rate < 1) throw new Failure('the rate must be a whole number above 0');
      const done = totalDone(await callStream('DeadLetters/Redrive', { select, rate }, null));
      refresh();
      return `${printable(group)} will receive ${plural(done, 'event')} again.`;
    },
  };
}));

$('#purge').addEventListener('click', withDryRun(async () => {
  const select = selection(), n = plural(totalDone(await callStream('DeadLetters/Purge', { select, dryRun: true }, null)), 'dead letter');
  return {
    title: `Purge ${n}?`, text: `${printable(group)} will never receive the selected events again. This cannot be undone.${errorSuffix()}`, verb: 'Purge ' + n, danger: true,
    async work() {
      const done = totalDone(await callStream('DeadLetters/Purge', { select }, null));
      refresh();
      return `Purged ${plural(done, 'dead letter')}.`;
    },
  };
}));
