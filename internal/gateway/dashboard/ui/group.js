// Why does a group not get on? Then its partitions, and the events that it gave up: by their last error, to try again or to forget.
import { call, callStream, poll, overview, requireFound, Failure } from './api.js';
import { confirmAction, toast } from './ask.js';
import { eventName, prettyJSON, states } from './events.js';
import { lineChart } from './timeline.js';
import { $, $$, el, render, int, plural, formatDuration, formatDate, formatExact, decodeBytes, printable, now, pageURL, parseTime, sentence, topicLink, DAY } from './words.js';

const parameters = new URLSearchParams(location.search), topic = parameters.get('topic') ?? '', group = parameters.get('name') ?? '';
$('#up').href = pageURL('/ui/topics');
$('#topic').replaceWith(topicLink(topic));
document.title = `${printable(group)} of ${printable(topic)} · Almanac`;
$('#name').textContent = printable(group);

poll(overview);

// few is how many partitions the page shows at first, letters how many dead letters it looks at, and rows how many it lists.
const initialPartitions = 5, fetchLimit = 200, maxRows = 12, maxPayloadBytes = 64 << 10;

let paused = false, showAll = false, backlog = 0;

const loadPartitions = poll(requireFound(async () => {
  const { group: g, partitions = [] } = await call('Groups/Describe', { topic, group }), policy = g.policy;
  const sum = k => partitions.reduce((n, p) => n + (+p[k] || 0), 0), order = Object.keys(states), stalled = p => states[p.state]?.[1] && +p.lag > 0;
  const worst = order.find(s => partitions.some(p => p.state === s)), stuck = partitions.filter(stalled), more = partitions.some(p => p.lagMore) ? '+' : '';
  paused = !!policy.paused;
  backlog = sum('lag');
  render($('#about'), `${formatDuration(+policy.ackDeadlineMs)} to ack, dead after ${plural(policy.maxAttempts, 'failure')}.`);
  render($('#pause'), paused ? 'Resume…' : 'Pause…');
  $('#pause').classList.toggle('main', paused);

  $('#problems').hidden = !stuck.length;
  if (stuck.length) {
    const [description, , kind, remedy] = states[worst], colour = worst === 'GROUP_STATE_RETRY_FULL' ? 'fail' : 'late';
    render($('#problems'), el('li', { 'data-id': worst }, el('span', { class: 'kind ' + colour }, kind), el('p', {}, el('b', {}, paused ? 'The group is paused.' : sentence(description)), ` ${plural(backlog, 'event')}${more} ${backlog === 1 ? 'waits' : 'wait'}. `, remedy)));
  }
  render($('#stuck'), stuck.length ? `${stuck.length} of ${partitions.length} ${stuck.length === 1 ? 'gets' : 'get'} nothing new` : 'none is held up');
  const sorted = partitions.toSorted((a, b) => !!stalled(b) - !!stalled(a) || (b.lag ?? 0) - (a.lag ?? 0));
  render($('#parts tbody'), ...sorted.slice(0, showAll ? fetchLimit : initialPartitions).map(p => {
    const colour = stalled(p) ? ' late' : +p.lag ? '' : ' quiet', done = +(p.cursor?.dueMs ?? 0);
    return el('tr', { 'data-id': p.partition ?? 0 },
      el('td', {}, int(p.partition ?? 0)), el('td', { class: stalled(p) ? 'late' : '' }, states[p.state]?.[0] ?? 'Unknown'), el('td', { class: 'n' + colour }, int(p.lag ?? 0) + (p.lagMore ? '+' : '')),
      el('td', { class: 'n' + colour }, +p.oldestMs ? formatDuration(now() - p.oldestMs) : '–'), el('td', { class: 'n wide' }, int(p.inFlight ?? 0)), el('td', { class: 'n wide' + (p.retrying ? ' late' : ' quiet') }, int(p.retrying ?? 0)),
      el('td', { class: 'n wide' }, done ? formatTimestamp(done) : '–'));
  }));
  $('#more').hidden = partitions.length <= initialPartitions;
  render($('#more'), showAll ? 'Show fewer' : `Show ${Math.min(partitions.length, fetchLimit) - initialPartitions} more`);

  const oldest = partitions.map(p => +p.oldestMs).filter(Boolean);
  render($('#lag'), int(backlog) + more);
  $('#lag').classList.toggle('late', stuck.length > 0);
  render($('#oldest'), backlog ? `The oldest event waits for ${oldest.length ? formatDuration(now() - Math.min(...oldest)) : '0 ms'}.` : 'Nothing waits.');
}));

poll(async () => {
  const { minutes = [] } = await call('Groups/LastHour', { topic, group });
  for (const f of $$('.figure')) {
    const lag = f.dataset.of === 'lag', points = minutes.map(m => +(m[f.dataset.of] ?? 0)), name = $('.quiet', f).textContent;
    if (lag && points.length) points[points.length - 1] = backlog; // as the figure beside it says
    const totalDone = points.at(-1) ?? 0;
    if (!lag) render($('.value', f), int(totalDone), ' ', el('small', {}, '/min'));
    lineChart($('svg', f), points, { steps: 60, label: `${name} in the last hour: ${int(totalDone)} now, ${int(Math.max(...points, 0))} at most` });
  }
});

// moment writes a time, with its day unless that is today.
const formatTimestamp = ms => (Math.floor(ms / DAY) === Math.floor(now() / DAY) ? '' : formatDate(ms) + ' ') + formatExact(ms);

$('#more').addEventListener('click', () => { showAll = !showAll; loadPartitions(); });

// ---- Dead letters ----------------------------------------------------------------------------------------------------

let error = null; // of the letters that are selected: null for all
let chosen = null; // the letter at the right: partition and number
let listed = new Map();

const selector = () => ({ topic, group, ...(error === null ? {} : { error }) });
const id = d => `${d.partition ?? 0}/${d.number ?? 0}`;
const list = async only => (await callStream('DeadLetters/List', { select: only, limit: fetchLimit, payloadBytes: 201 })).flatMap(part => part.letters ?? []);

const loadLetters = poll(requireFound(async () => {
  const errorFilter = error, first = await list({ topic, group }), dead = errorFilter === null ? first : await list(selector());
  if (errorFilter !== error) return;
  const byError = Map.groupBy(first, d => d.error ?? ''), truncated = first.length === fetchLimit;
  $('#letters').hidden = !first.length && errorFilter === null;
  render($('#given-up'), first.length ? `events that ${printable(group)} gave up, by their last error${truncated ? `; the first ${fetchLimit} are looked at` : ''}` : `${printable(group)} has given up no event.`);
  const row = (e, description, found) => el('tr', { 'data-id': e === null ? 'all' : '=' + e }, el('td', {}, el('label', {}, el('input', { type: 'radio', name: 'error', 'data-all': e === null && '', value: e ?? '' }), description)),
    el('td', { class: 'n' }, int(found.length) + (truncated ? '+' : '')), el('td', { class: 'n wide' }, found.length ? formatDuration(now() - Math.max(...found.map(d => +d.diedMs))) + ' ago' : '–'));
  if (errorFilter !== null && !byError.has(errorFilter)) byError.set(errorFilter, dead);
  render($('#errors tbody'), row(null, 'Any error', first), ...[...byError].toSorted(([, a], [, b]) => b.length - a.length).slice(0, maxRows).map(([e, found]) => row(e, e ? el('code', {}, el('bdi', {}, printable(e))) : 'None was told', found)));
  for (const r of $('#errors').querySelectorAll('input')) r.checked = errorFilter === null ? 'all' in r.dataset : !('all' in r.dataset) && r.value === errorFilter;
  render($('#choice'), `Redrive gives ${errorFilter === null ? 'all events' : 'the events with this error'} to ${printable(group)} again. Purge forgets them.`);

  listed = new Map(dead.map(d => [id(d), d]));
  render($('#list tbody'), ...dead.slice(0, maxRows).map(d => el('tr', { class: 'pick', 'data-id': id(d), 'aria-current': id(d) === (chosen && id(chosen)) && 'true' },
    el('td', {}, formatTimestamp(+d.event.position.dueMs)), el('td', {}, el('button', { class: 'plain mono', type: 'button' }, el('bdi', {}, eventName(d.event)))),
    el('td', { class: 'wide mono quiet' }, el('bdi', {}, decodeBytes(d.event.payload, 200))), el('td', { class: 'n' }, int(d.deliveries ?? 0)))));
  render($('#rest'), dead.length > maxRows ? `The first ${maxRows} are shown.` : '');
}));

$('#errors').addEventListener('change', e => { error = 'all' in e.target.dataset ? null : e.target.value; loadLetters(); });

const reasons = { DEAD_REASON_ATTEMPTS: 'it failed as often as the group allows', DEAD_REASON_DELIVERIES: 'it was delivered as often as the group allows', DEAD_REASON_GIVEN_UP: 'a member gave it up' };

$('#list tbody').addEventListener('click', async click => {
  const d = listed.get(click.target.closest('tr').dataset.id), side = $('#letter');
  if (!d) return;
  chosen = d;
  loadLetters();
  let letter;
  try {
    ({ letter } = await call('DeadLetters/Get', { select: { topic, group, partition: d.partition ?? 0, number: d.number ?? 0 } }));
  } catch (e) {
    if (!(e instanceof Failure)) throw e;
    render(side, el('p', {}, e.message));
    return;
  }
  const e = letter.event, fact = (name, ...value) => [el('dt', {}, name), el('dd', {}, ...value)], bytes = text => el('bdi', { class: 'mono' }, text);
  render(side, el('h2', {}, el('bdi', {}, eventName(e))),
    el('div', {}, el('h3', {}, 'Last error'), el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Last error' }, printable(letter.error ?? '') || 'no error was told')),
    el('dl', { class: 'facts' }, ...fact('Given up', `${formatTimestamp(+letter.diedMs)} UTC, because ${reasons[letter.reason] ?? 'of its group'}`), ...fact('Attempts', `${int(letter.deliveries ?? 0)}, of which ${int(letter.failures ?? 0)} failed`),
      ...(e.orderingKey ? fact('Key', bytes(decodeBytes(e.orderingKey, maxPayloadBytes))) : []), ...(e.headers ?? []).flatMap(h => fact(el('bdi', {}, printable(h.name)), bytes(decodeBytes(h.value, maxPayloadBytes))))),
    el('div', {}, el('h3', {}, 'Payload'), el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Payload' }, prettyJSON(decodeBytes(e.payload, maxPayloadBytes)) || 'no payload')));
  if (matchMedia('(max-width: 1020px)').matches) side.scrollIntoView(); // it is below the list there
});

// ---- Changes ---------------------------------------------------------------------------------------------------------

const refresh = () => { loadPartitions(); loadLetters(); };

// asks says on how much a change would work, and asks then. If that can't be said, it says why.
const withDryRun = dryRun => async () => {
  try {
    confirmAction(await dryRun());
  } catch (e) {
    if (!(e instanceof Failure)) throw e;
    toast(e.message);
  }
};

const totalDone = parts => +(parts.at(-1)?.done ?? 0);
const errorSuffix = () => error === null ? '' : ` All stopped with: ${printable(error) || 'no error'}`;

$('#redrive').addEventListener('click', withDryRun(async () => {
  const selection = selector(), n = plural(totalDone(await callStream('DeadLetters/Redrive', { select: selection, dryRun: true }, null)), 'dead letter');
  return {
    title: `Redrive ${n}?`, text: `${printable(group)} gets the events again.${errorSuffix()}`, verb: 'Redrive ' + n, fields: { 'At most, in a second': '100' },
    async work(f) {
      const rate = Number(f['At most, in a second']);
      if (!Number.isInteger(rate) || rate < 1) throw new Failure('write a whole number above 0');
      const done = totalDone(await callStream('DeadLetters/Redrive', { select: selection, rate }, null));
      refresh();
      return `${printable(group)} gets ${plural(done, 'event')} again.`;
    },
  };
}));

$('#purge').addEventListener('click', withDryRun(async () => {
  const selection = selector(), n = plural(totalDone(await callStream('DeadLetters/Purge', { select: selection, dryRun: true }, null)), 'dead letter');
  return {
    title: `Purge ${n}?`, text: `${printable(group)} never gets the events again. This cannot be undone.${errorSuffix()}`, verb: 'Purge ' + n, danger: true,
    async work() {
      const done = totalDone(await callStream('DeadLetters/Purge', { select: selection }, null));
      refresh();
      return `Forgot ${plural(done, 'dead letter')}.`;
    },
  };
}));

$('#pause').addEventListener('click', () => {
  const to = !paused;
  confirmAction({
    title: `${to ? 'Pause' : 'Resume'} ${printable(group)}?`, verb: to ? 'Pause' : 'Resume',
    text: to ? 'Its members get nothing new until you resume it. Events that fall due meanwhile wait.' : 'Its members get the events that waited, as fast as they handle them.',
    async work() {
      await call('Groups/Alter', { topic, group, policy: { paused: to } });
      refresh();
      return to ? 'Paused.' : `${printable(group)} goes on.`;
    },
  });
});

$('#reset').addEventListener('click', () => confirmAction({
  title: 'Begin again elsewhere', text: `${printable(group)} gets all events that are due then or later, also those that it has done.`, verb: 'Look what that does…',
  fields: { 'Begin at, UTC': new Date(now() - now() % (DAY / 24)).toISOString().slice(0, 16).replace('T', ' ') },
  async work(f) {
    const atMs = parseTime(f['Begin at, UTC']);
    if (!(atMs > 0)) throw new Failure('write the time like 2026-12-24 18:00');
    const { partitions = [] } = await call('Groups/Reset', { topic, group, to: { atMs }, dryRun: true }), sum = k => partitions.reduce((n, p) => n + +(p[k] ?? 0), 0);
    return () => confirmAction({
      title: `Begin at ${formatTimestamp(atMs)} UTC?`, verb: 'Reset', danger: true,
      text: `${plural(sum('again'), 'event')} that ${sum('again') === 1 ? 'is' : 'are'} done would come again, and ${plural(sum('skipped'), 'event')} that ${sum('skipped') === 1 ? 'waits' : 'wait'} would be skipped.`,
      async work() {
        await call('Groups/Reset', { topic, group, to: { atMs } });
        refresh();
        return `${printable(group)} begins at ${formatTimestamp(atMs)} UTC.`;
      },
    });
  },
}));
