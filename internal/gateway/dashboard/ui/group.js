// Why does a group not get on? Then its partitions, and the events that it gave up: by their last error, to try again or to forget.
import { call, all, every, overview, present, Failure } from './api.js';
import { ask, say } from './ask.js';
import { named, pretty, states } from './events.js';
import { trace } from './timeline.js';
import { $, $$, el, fill, int, count, span, date, exact, read, visible, now, at, time, sentence, topicLink, D } from './words.js';

const parameters = new URLSearchParams(location.search), topic = parameters.get('topic') ?? '', group = parameters.get('name') ?? '';
$('#up').href = at('/ui/topics');
$('#topic').replaceWith(topicLink(topic));
document.title = `${visible(group)} of ${visible(topic)} · Almanac`;
$('#name').textContent = visible(group);

every(overview);

// few is how many partitions the page shows at first, letters how many dead letters it looks at, and rows how many it lists.
const few = 5, letters = 200, rows = 12, payload = 64 << 10;

let paused = false, whole = false, waiting = 0;

const loadParts = every(present(async () => {
  const { group: g, partitions = [] } = await call('Groups/Describe', { topic, group }), policy = g.policy;
  const sum = k => partitions.reduce((n, p) => n + (+p[k] || 0), 0), order = Object.keys(states), stands = p => states[p.state]?.[1] && +p.lag > 0;
  const worst = order.find(s => partitions.some(p => p.state === s)), stuck = partitions.filter(stands), more = partitions.some(p => p.lagMore) ? '+' : '';
  paused = !!policy.paused;
  waiting = sum('lag');
  fill($('#about'), `${span(+policy.ackDeadlineMs)} to ack, dead after ${count(policy.maxAttempts, 'failure')}.`);
  fill($('#pause'), paused ? 'Resume…' : 'Pause…');
  $('#pause').classList.toggle('main', paused);

  $('#problems').hidden = !stuck.length;
  if (stuck.length) {
    const [words, , kind, help] = states[worst], colour = worst === 'GROUP_STATE_RETRY_FULL' ? 'fail' : 'late';
    fill($('#problems'), el('li', { 'data-id': worst }, el('span', { class: 'kind ' + colour }, kind), el('p', {}, el('b', {}, paused ? 'The group is paused.' : sentence(words)), ` ${count(waiting, 'event')}${more} ${waiting === 1 ? 'waits' : 'wait'}. `, help)));
  }
  fill($('#stuck'), stuck.length ? `${stuck.length} of ${partitions.length} ${stuck.length === 1 ? 'gets' : 'get'} nothing new` : 'none is held up');
  const sorted = partitions.toSorted((a, b) => !!stands(b) - !!stands(a) || (b.lag ?? 0) - (a.lag ?? 0));
  fill($('#parts tbody'), ...sorted.slice(0, whole ? letters : few).map(p => {
    const colour = stands(p) ? ' late' : +p.lag ? '' : ' quiet', done = +(p.cursor?.dueMs ?? 0);
    return el('tr', { 'data-id': p.partition ?? 0 },
      el('td', {}, int(p.partition ?? 0)), el('td', { class: stands(p) ? 'late' : '' }, states[p.state]?.[0] ?? 'Unknown'), el('td', { class: 'n' + colour }, int(p.lag ?? 0) + (p.lagMore ? '+' : '')),
      el('td', { class: 'n' + colour }, +p.oldestMs ? span(now() - p.oldestMs) : '–'), el('td', { class: 'n wide' }, int(p.inFlight ?? 0)), el('td', { class: 'n wide' + (p.retrying ? ' late' : ' quiet') }, int(p.retrying ?? 0)),
      el('td', { class: 'n wide' }, done ? moment(done) : '–'));
  }));
  $('#more').hidden = partitions.length <= few;
  fill($('#more'), whole ? 'Show fewer' : `Show ${Math.min(partitions.length, letters) - few} more`);

  const oldest = partitions.map(p => +p.oldestMs).filter(Boolean);
  fill($('#lag'), int(waiting) + more);
  $('#lag').classList.toggle('late', stuck.length > 0);
  fill($('#oldest'), waiting ? `The oldest event waits for ${oldest.length ? span(now() - Math.min(...oldest)) : '0 ms'}.` : 'Nothing waits.');
}));

every(async () => {
  const { minutes = [] } = await call('Groups/LastHour', { topic, group });
  for (const f of $$('.figure')) {
    const lag = f.dataset.of === 'lag', points = minutes.map(m => +(m[f.dataset.of] ?? 0)), name = $('.quiet', f).textContent;
    if (lag && points.length) points[points.length - 1] = waiting; // as the figure beside it says
    const last = points.at(-1) ?? 0;
    if (!lag) fill($('.value', f), int(last), ' ', el('small', {}, '/min'));
    trace($('svg', f), points, { steps: 60, label: `${name} in the last hour: ${int(last)} now, ${int(Math.max(...points, 0))} at most` });
  }
});

// moment writes a time, with its day unless that is today.
const moment = ms => (Math.floor(ms / D) === Math.floor(now() / D) ? '' : date(ms) + ' ') + exact(ms);

$('#more').addEventListener('click', () => { whole = !whole; loadParts(); });

// ---- Dead letters ----------------------------------------------------------------------------------------------------

let error = null; // of the letters that are selected: null for all
let chosen = null; // the letter at the right: partition and number
let listed = new Map();

const select = () => ({ topic, group, ...(error === null ? {} : { error }) });
const id = d => `${d.partition ?? 0}/${d.number ?? 0}`;
const list = async only => (await all('DeadLetters/List', { select: only, limit: letters, payloadBytes: 201 })).flatMap(part => part.letters ?? []);

const loadLetters = every(present(async () => {
  const of = error, first = await list({ topic, group }), dead = of === null ? first : await list(select());
  if (of !== error) return;
  const by = Map.groupBy(first, d => d.error ?? ''), full = first.length === letters;
  $('#letters').hidden = !first.length && of === null;
  fill($('#given-up'), first.length ? `events that ${visible(group)} gave up, by their last error${full ? `; the first ${letters} are looked at` : ''}` : `${visible(group)} has given up no event.`);
  const row = (e, words, found) => el('tr', { 'data-id': e === null ? 'all' : '=' + e }, el('td', {}, el('label', {}, el('input', { type: 'radio', name: 'error', 'data-all': e === null && '', value: e ?? '' }), words)),
    el('td', { class: 'n' }, int(found.length) + (full ? '+' : '')), el('td', { class: 'n wide' }, found.length ? span(now() - Math.max(...found.map(d => +d.diedMs))) + ' ago' : '–'));
  if (of !== null && !by.has(of)) by.set(of, dead);
  fill($('#errors tbody'), row(null, 'Any error', first), ...[...by].toSorted(([, a], [, b]) => b.length - a.length).slice(0, rows).map(([e, found]) => row(e, e ? el('code', {}, el('bdi', {}, visible(e))) : 'None was told', found)));
  for (const r of $('#errors').querySelectorAll('input')) r.checked = of === null ? 'all' in r.dataset : !('all' in r.dataset) && r.value === of;
  fill($('#choice'), `Redrive gives ${of === null ? 'all events' : 'the events with this error'} to ${visible(group)} again. Purge forgets them.`);

  listed = new Map(dead.map(d => [id(d), d]));
  fill($('#list tbody'), ...dead.slice(0, rows).map(d => el('tr', { class: 'pick', 'data-id': id(d), 'aria-current': id(d) === (chosen && id(chosen)) && 'true' },
    el('td', {}, moment(+d.event.position.dueMs)), el('td', {}, el('button', { class: 'plain mono', type: 'button' }, el('bdi', {}, named(d.event)))),
    el('td', { class: 'wide mono quiet' }, el('bdi', {}, read(d.event.payload, 200))), el('td', { class: 'n' }, int(d.deliveries ?? 0)))));
  fill($('#rest'), dead.length > rows ? `The first ${rows} are shown.` : '');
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
    fill(side, el('p', {}, e.message));
    return;
  }
  const e = letter.event, fact = (name, ...value) => [el('dt', {}, name), el('dd', {}, ...value)], bytes = text => el('bdi', { class: 'mono' }, text);
  fill(side, el('h2', {}, el('bdi', {}, named(e))),
    el('div', {}, el('h3', {}, 'Last error'), el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Last error' }, visible(letter.error ?? '') || 'no error was told')),
    el('dl', { class: 'facts' }, ...fact('Given up', `${moment(+letter.diedMs)} UTC, because ${reasons[letter.reason] ?? 'of its group'}`), ...fact('Attempts', `${int(letter.deliveries ?? 0)}, of which ${int(letter.failures ?? 0)} failed`),
      ...(e.orderingKey ? fact('Key', bytes(read(e.orderingKey, payload))) : []), ...(e.headers ?? []).flatMap(h => fact(el('bdi', {}, visible(h.name)), bytes(read(h.value, payload))))),
    el('div', {}, el('h3', {}, 'Payload'), el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Payload' }, pretty(read(e.payload, payload)) || 'no payload')));
  if (matchMedia('(max-width: 1020px)').matches) side.scrollIntoView(); // it is below the list there
});

// ---- Changes ---------------------------------------------------------------------------------------------------------

const again = () => { loadParts(); loadLetters(); };

// asks says on how much a change would work, and asks then. If that can't be said, it says why.
const asks = look => async () => {
  try {
    ask(await look());
  } catch (e) {
    if (!(e instanceof Failure)) throw e;
    say(e.message);
  }
};

const last = parts => +(parts.at(-1)?.done ?? 0);
const why = () => error === null ? '' : ` All stopped with: ${visible(error) || 'no error'}`;

$('#redrive').addEventListener('click', asks(async () => {
  const of = select(), n = count(last(await all('DeadLetters/Redrive', { select: of, dryRun: true }, null)), 'dead letter');
  return {
    title: `Redrive ${n}?`, text: `${visible(group)} gets the events again.${why()}`, verb: 'Redrive ' + n, fields: { 'At most, in a second': '100' },
    async work(f) {
      const rate = Number(f['At most, in a second']);
      if (!Number.isInteger(rate) || rate < 1) throw new Failure('write a whole number above 0');
      const done = last(await all('DeadLetters/Redrive', { select: of, rate }, null));
      again();
      return `${visible(group)} gets ${count(done, 'event')} again.`;
    },
  };
}));

$('#purge').addEventListener('click', asks(async () => {
  const of = select(), n = count(last(await all('DeadLetters/Purge', { select: of, dryRun: true }, null)), 'dead letter');
  return {
    title: `Purge ${n}?`, text: `${visible(group)} never gets the events again. This cannot be undone.${why()}`, verb: 'Purge ' + n, danger: true,
    async work() {
      const done = last(await all('DeadLetters/Purge', { select: of }, null));
      again();
      return `Forgot ${count(done, 'dead letter')}.`;
    },
  };
}));

$('#pause').addEventListener('click', () => {
  const to = !paused;
  ask({
    title: `${to ? 'Pause' : 'Resume'} ${visible(group)}?`, verb: to ? 'Pause' : 'Resume',
    text: to ? 'Its members get nothing new until you resume it. Events that fall due meanwhile wait.' : 'Its members get the events that waited, as fast as they handle them.',
    async work() {
      await call('Groups/Alter', { topic, group, policy: { paused: to } });
      again();
      return to ? 'Paused.' : `${visible(group)} goes on.`;
    },
  });
});

$('#reset').addEventListener('click', () => ask({
  title: 'Begin again elsewhere', text: `${visible(group)} gets all events that are due then or later, also those that it has done.`, verb: 'Look what that does…',
  fields: { 'Begin at, UTC': new Date(now() - now() % (D / 24)).toISOString().slice(0, 16).replace('T', ' ') },
  async work(f) {
    const atMs = time(f['Begin at, UTC']);
    if (!(atMs > 0)) throw new Failure('write the time like 2026-12-24 18:00');
    const { partitions = [] } = await call('Groups/Reset', { topic, group, to: { atMs }, dryRun: true }), sum = k => partitions.reduce((n, p) => n + +(p[k] ?? 0), 0);
    return () => ask({
      title: `Begin at ${moment(atMs)} UTC?`, verb: 'Reset', danger: true,
      text: `${count(sum('again'), 'event')} that ${sum('again') === 1 ? 'is' : 'are'} done would come again, and ${count(sum('skipped'), 'event')} that ${sum('skipped') === 1 ? 'waits' : 'wait'} would be skipped.`,
      async work() {
        await call('Groups/Reset', { topic, group, to: { atMs } });
        again();
        return `${visible(group)} begins at ${moment(atMs)} UTC.`;
      },
    });
  },
}));
