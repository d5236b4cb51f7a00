// The page of a consumer group. It shows why delivery is blocked, if it is, the group's progress in
// each partition, and its dead letters. The dead letters are grouped by their last error, and the
// user can redrive or purge them.
import { call, callStream, poll, overview, requireFound, Failure } from './api.js';
import { confirmAction, toast } from './ask.js';
import { eventName, prettyJSON, states } from './events.js';
import { lineChart } from './timeline.js';
import { $, $$, el, render, int, plural, formatClock, formatDuration, formatDate, formatExact, decodeBytes, printable, now, pageURL, parseTime, sentence, topicLink, DAY } from './words.js';

const parameters = new URLSearchParams(location.search), topic = parameters.get('topic') ?? '', group = parameters.get('name') ?? '';
$('#up').href = pageURL('/ui/topics');
$('#topic').replaceWith(topicLink(topic));
document.title = `${printable(group)} · ${printable(topic)} · Almanac`;
$('#name').textContent = printable(group);

poll(overview);

// The partition table initially has initialPartitions rows, and fetchLimit rows when expanded. The
// page fetches up to fetchLimit dead letters and lists maxRows of them.
const initialPartitions = 5, fetchLimit = 200, maxRows = 12, maxPayloadBytes = 64 << 10;

let paused = false, showAll = false, backlog = 0;

const loadPartitions = poll(requireFound(async () => {
  const described = await call('Groups/Describe', { topic, group });
  const { group: g, partitions = [] } = described, policy = g.policy;
  const sum = k => partitions.reduce((n, p) => n + (+p[k] || 0), 0), order = Object.keys(states), stalled = p => states[p.state]?.[1] && +p.lag > 0;
  const worst = order.find(s => partitions.some(p => p.state === s)), stuck = partitions.filter(stalled), more = partitions.some(p => p.lagMore) ? '+' : '';
  paused = !!policy.paused;
  backlog = sum('lag');
  render($('#about'), `Ack deadline: ${formatDuration(+policy.ackDeadlineMs)}. An event is dead-lettered after ${plural(policy.maxAttempts, 'failure')}.`);
  render($('#pause'), paused ? 'Resume…' : 'Pause…');
  $('#pause').classList.toggle('main', paused);

  // The URL is not a link, because opening it would send a request to the target.
  $('#push').hidden = !g.pushUrl;
  render($('#push'), 'Events are pushed to ', el('bdi', { class: 'mono' }, printable(g.pushUrl ?? '')),
    g.pushSigned ? ' with a signature.' : ' without a signature.');

  const problems = +described.pushUnavailableSinceMs ? [pushProblem(described)] : [];
  if (stuck.length) {
    const [description, , kind, remedy] = states[worst], colour = worst === 'GROUP_STATE_RETRY_FULL' ? 'fail' : 'late';
    problems.push(el('li', { 'data-id': worst }, el('span', { class: 'kind ' + colour }, kind), el('p', {}, el('b', {}, paused ? 'The group is paused.' : sentence(description)), ` ${plural(backlog, 'event')}${more} ${backlog === 1 ? 'is' : 'are'} waiting. `, remedy)));
  }
  $('#problems').hidden = !problems.length;
  render($('#problems'), ...problems);
  render($('#stuck'), stuck.length ? `${stuck.length} of ${partitions.length} ${stuck.length === 1 ? 'is' : 'are'} stalled` : 'none is stalled');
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
  render($('#oldest'), backlog ? `The oldest event has been waiting for ${oldest.length ? formatDuration(now() - Math.min(...oldest)) : '0 ms'}.` : 'No events are waiting.');
}));

// pushProblem returns the list item for an unavailable push target.
function pushProblem({ pushUnavailableSinceMs, pushError = '' }) {
  const since = +pushUnavailableSinceMs, when = `${formatDate(since)} ${formatClock(since, true)} UTC`;
  return el('li', { 'data-id': 'push' }, el('span', { class: 'kind fail' }, 'Failing'), el('p', {},
    el('b', {}, 'The push target is unavailable.'),
    ` Requests have failed since ${when} (${formatDuration(now() - since)} ago). Last error: `,
    el('code', {}, el('bdi', {}, printable(pushError) || 'none reported')),
    '. Check the target. Delivery resumes automatically when it recovers.'));
}

poll(async () => {
  const { minutes = [] } = await call('Groups/LastHour', { topic, group });
  for (const f of $$('.figure')) {
    const lag = f.dataset.of === 'lag', points = minutes.map(m => +(m[f.dataset.of] ?? 0)), name = $('.quiet', f).textContent;
    if (lag && points.length) points[points.length - 1] = backlog; // match the current value shown next to the chart
    const latest = points.at(-1) ?? 0;
    if (!lag) render($('.value', f), int(latest), ' ', el('small', {}, '/min'));
    lineChart($('svg', f), points, { steps: 60, label: `${name} in the last hour: ${int(latest)} now, peak ${int(Math.max(...points, 0))}` });
  }
});

// formatTimestamp formats a time, and includes the date unless it is today.
const formatTimestamp = ms => (Math.floor(ms / DAY) === Math.floor(now() / DAY) ? '' : formatDate(ms) + ' ') + formatExact(ms);

$('#more').addEventListener('click', () => { showAll = !showAll; loadPartitions(); });

// ---- Dead letters ----------------------------------------------------------------------------------------------------

let error = null; // the error by which dead letters are filtered; null selects all of them
let chosen = null; // the dead letter in the detail panel
let listed = new Map();

const selector = () => ({ topic, group, ...(error === null ? {} : { error }) });
const id = d => `${d.partition ?? 0}/${d.number ?? 0}`;
const list = async only => (await callStream('DeadLetters/List', { select: only, limit: fetchLimit, payloadBytes: 201 })).flatMap(part => part.letters ?? []);

const loadLetters = poll(requireFound(async () => {
  const errorFilter = error, first = await list({ topic, group }), dead = errorFilter === null ? first : await list(selector());
  if (errorFilter !== error) return;
  const byError = Map.groupBy(first, d => d.error ?? ''), truncated = first.length === fetchLimit;
  $('#letters').hidden = !first.length && errorFilter === null;
  render($('#given-up'), first.length ? `events that ${printable(group)} dead-lettered, grouped by last error${truncated ? `; only the first ${fetchLimit} are counted` : ''}` : `${printable(group)} has no dead letters.`);
  const row = (e, description, found) => el('tr', { 'data-id': e === null ? 'all' : '=' + e }, el('td', {}, el('label', {}, el('input', { type: 'radio', name: 'error', 'data-all': e === null && '', value: e ?? '' }), description)),
    el('td', { class: 'n' }, int(found.length) + (truncated ? '+' : '')), el('td', { class: 'n wide' }, found.length ? formatDuration(now() - Math.max(...found.map(d => +d.diedMs))) + ' ago' : '–'));
  if (errorFilter !== null && !byError.has(errorFilter)) byError.set(errorFilter, dead);
  render($('#errors tbody'), row(null, 'Any error', first), ...[...byError].toSorted(([, a], [, b]) => b.length - a.length).slice(0, maxRows).map(([e, found]) => row(e, e ? el('code', {}, el('bdi', {}, printable(e))) : 'No error reported', found)));
  for (const r of $('#errors').querySelectorAll('input')) r.checked = errorFilter === null ? 'all' in r.dataset : !('all' in r.dataset) && r.value === errorFilter;
  render($('#choice'), `Redrive delivers ${errorFilter === null ? 'all events' : 'the events with this error'} to ${printable(group)} again. Purge removes them from the dead-letter queue.`);

  listed = new Map(dead.map(d => [id(d), d]));
  render($('#list tbody'), ...dead.slice(0, maxRows).map(d => el('tr', { class: 'pick', 'data-id': id(d), 'aria-current': id(d) === (chosen && id(chosen)) && 'true' },
    el('td', {}, formatTimestamp(+d.event.position.dueMs)), el('td', {}, el('button', { class: 'plain mono', type: 'button' }, el('bdi', {}, eventName(d.event)))),
    el('td', { class: 'wide mono quiet' }, el('bdi', {}, decodeBytes(d.event.payload, 200))), el('td', { class: 'n' }, int(d.deliveries ?? 0)))));
  render($('#rest'), dead.length > maxRows ? `The first ${maxRows} are shown.` : '');
}));

$('#errors').addEventListener('change', e => { error = 'all' in e.target.dataset ? null : e.target.value; loadLetters(); });

const reasons = { DEAD_REASON_ATTEMPTS: 'it reached the maximum number of failures', DEAD_REASON_DELIVERIES: 'it reached the maximum number of deliveries', DEAD_REASON_GIVEN_UP: 'a member nacked it without a retry' };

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
    el('div', {}, el('h3', {}, 'Last error'), el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Last error' }, printable(letter.error ?? '') || 'no error reported')),
    el('dl', { class: 'facts' }, ...fact('Dead-lettered', `${formatTimestamp(+letter.diedMs)} UTC, because ${reasons[letter.reason] ?? 'of the group\'s policy'}`), ...fact('Attempts', `${int(letter.deliveries ?? 0)}, of which ${int(letter.failures ?? 0)} failed`),
      ...(e.orderingKey ? fact('Ordering key', bytes(decodeBytes(e.orderingKey, maxPayloadBytes))) : []), ...(e.headers ?? []).flatMap(h => fact(el('bdi', {}, printable(h.name)), bytes(decodeBytes(h.value, maxPayloadBytes))))),
    el('div', {}, el('h3', {}, 'Payload'), el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Payload' }, prettyJSON(decodeBytes(e.payload, maxPayloadBytes)) || 'no payload')));
  if (matchMedia('(max-width: 1020px)').matches) side.scrollIntoView(); // in a narrow window, the panel is below the list
});

// ---- Changes ---------------------------------------------------------------------------------------------------------

const refresh = () => { loadPartitions(); loadLetters(); };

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

const totalDone = parts => +(parts.at(-1)?.done ?? 0);
const errorSuffix = () => error === null ? '' : ` Their last error: ${printable(error) || 'none reported'}`;

$('#redrive').addEventListener('click', withDryRun(async () => {
  const selection = selector(), n = plural(totalDone(await callStream('DeadLetters/Redrive', { select: selection, dryRun: true }, null)), 'dead letter');
  return {
    title: `Redrive ${n}?`, text: `${printable(group)} will receive the selected events again.${errorSuffix()}`, verb: 'Redrive ' + n, fields: { 'Maximum events per second': '100' },
    async work(f) {
      const rate = Number(f['Maximum events per second']);
      if (!Number.isInteger(rate) || rate < 1) throw new Failure('the rate must be a whole number above 0');
      const done = totalDone(await callStream('DeadLetters/Redrive', { select: selection, rate }, null));
      refresh();
      return `${printable(group)} will receive ${plural(done, 'event')} again.`;
    },
  };
}));

$('#purge').addEventListener('click', withDryRun(async () => {
  const selection = selector(), n = plural(totalDone(await callStream('DeadLetters/Purge', { select: selection, dryRun: true }, null)), 'dead letter');
  return {
    title: `Purge ${n}?`, text: `${printable(group)} will never receive the selected events again. This cannot be undone.${errorSuffix()}`, verb: 'Purge ' + n, danger: true,
    async work() {
      const done = totalDone(await callStream('DeadLetters/Purge', { select: selection }, null));
      refresh();
      return `Purged ${plural(done, 'dead letter')}.`;
    },
  };
}));

$('#pause').addEventListener('click', () => {
  const to = !paused;
  confirmAction({
    title: `${to ? 'Pause' : 'Resume'} ${printable(group)}?`, verb: to ? 'Pause' : 'Resume',
    text: to ? 'Its members will receive no new events until you resume the group. Events that fall due in the meantime wait in its backlog.' : 'Its members will receive the backlog as fast as they can process it.',
    async work() {
      await call('Groups/Alter', { topic, group, policy: { paused: to } });
      refresh();
      return to ? 'Paused.' : `Resumed ${printable(group)}.`;
    },
  });
});

$('#reset').addEventListener('click', () => confirmAction({
  title: 'Reset the group\'s cursor', text: `${printable(group)} will receive all events that are due at or after this time, including those that it has already acked.`, verb: 'Preview…',
  fields: { 'Reset to (UTC)': new Date(now() - now() % (DAY / 24)).toISOString().slice(0, 16).replace('T', ' ') },
  async work(f) {
    const atMs = parseTime(f['Reset to (UTC)']);
    if (!(atMs > 0)) throw new Failure('enter a time in the format 2026-12-24 18:00');
    const { partitions = [] } = await call('Groups/Reset', { topic, group, to: { atMs }, dryRun: true }), sum = k => partitions.reduce((n, p) => n + +(p[k] ?? 0), 0);
    return () => confirmAction({
      title: `Reset to ${formatTimestamp(atMs)} UTC?`, verb: 'Reset', danger: true,
      text: `${plural(sum('again'), 'processed event')} would be delivered again, and ${plural(sum('skipped'), 'waiting event')} would be skipped.`,
      async work() {
        await call('Groups/Reset', { topic, group, to: { atMs } });
        refresh();
        return `${printable(group)} was reset to ${formatTimestamp(atMs)} UTC.`;
      },
    });
  },
}));
