// The page of a topic. It shows a chart of events by due time, the events in the selected bar, the
// state of the selected event in each consumer group, and the topic's groups and schedules.
import { call, callStream, poll, overview, requireFound, unlessMissing, Failure } from './api.js';
import { countEvents, groupsOf, eventName, prettyJSON } from './events.js';
import { confirmAction, toast } from './ask.js';
import { formatPlace, groupLink, groupURL, jobURL, link, parsePlace, queueGroup } from './links.js';
import { live } from './live.js';
import { splitPage, pager } from './pages.js';
import { readJob } from './record.js';
import { listSchedules } from './schedules.js';
import { Timeline } from './timeline.js';
import { $, el, fact, render, int, plural, formatDuration, parseDuration, formatInterval, formatDate, year, formatExact, formatSetting, formatTimestamp, decodeBytes, toBase64, printable, now, pageURL, parseTime } from './words.js';

const topic = new URLSearchParams(location.search).get('name') ?? '';
$('#up').href = pageURL('/ui/topics');
$('#queue').href = groupURL(topic, queueGroup);
document.title = printable(topic) + ' · Almanac';
$('#name').textContent = printable(topic);

poll(overview);
live(topic);

const maxRows = 12, groupsPerPage = 20;

const chart = new Timeline($('.timeline'), {
  count: (from, to, step) => countEvents(topic, from, to, step),
  changed: () => loadChart(),
  picked: r => { range = r; loadEvents(); },
});
let range = null; // due-time interval of the listed events; null lists the next pending events

poll(requireFound(async () => {
  const [{ topic: t }, { counts = [] }] = await Promise.all([call('Events/DescribeTopic', { name: topic }), call('Events/Count', { topic })]);
  const n = +(counts[0]?.count ?? 0);
  render($('#about'), `${counts[0]?.estimated ? 'About ' : ''}${plural(n, 'pending event')}. ${+t.retentionMs ? `Events are retained for ${formatSetting(+t.retentionMs)} after they fall due.` : 'Events are retained indefinitely.'}`);
}));

const loadChart = poll(requireFound(() => chart.load()));

poll(async () => {
  const { minutes = [] } = await call('Groups/LastHour', { topic });
  chart.lateness = minutes.map(m => ({ start: +m.startMs, ms: +(m.latenessMs ?? 0) }));
});

let chosen = null; // the event in the detail panel
let listed = new Map(); // the listed events, by ID

const loadEvents = poll(requireFound(async () => {
  const requested = range, filter = requested ? { states: 'EVENT_STATES_ALL', fromMs: Math.max(1, requested[0]), toMs: requested[1] } : { states: 'EVENT_STATES_PENDING' };
  const events = (await callStream('Events/List', { topic, filter, limit: maxRows })).flatMap(part => part.events ?? []);
  if (requested !== range) return;
  render($('#when'), requested ? 'Due ' + formatInterval(...requested) : 'Next pending events');
  $('#cancel').hidden = !requested || !events.some(e => e.state === 'EVENT_STATE_PENDING') && requested[1] < now();
  render($('#many'), events.length === maxRows ? `the first ${maxRows}` : '');
  listed = new Map(events.map(e => [formatPlace(e), e]));
  render($('#due tbody'), ...events.map(e => el('tr', { class: 'pick', 'data-id': formatPlace(e), 'aria-current': formatPlace(e) === chosen?.id && 'true' },
    el('td', {}, formatTimestamp(+e.position.dueMs)),
    el('td', {}, el('button', { class: 'plain mono', type: 'button' }, el('bdi', {}, eventName(e)))),
    el('td', { class: 'wide mono' }, el('bdi', {}, decodeBytes(e.orderingKey, 200))), el('td', { class: 'wide mono quiet' }, el('bdi', {}, decodeBytes(e.payload, 200))))));
  if (!events.length) render($('#due tbody'), el('tr', {}, el('td', { colspan: 4, class: 'quiet' }, requested ? 'No events are due in this interval.' : 'There are no pending events. Publish one: almanac event publish TOPIC PAYLOAD --in 10s')));
}));

$('#due tbody').addEventListener('click', click => {
  const e = listed.get(click.target.closest('tr').dataset.id);
  if (!e) return;
  choose({ partition: e.partition ?? 0, handle: e.handle }, formatPlace(e));
});

function choose(event, id) {
  chosen = { event, id };
  loadEvents();
  loadEvent();
  if (matchMedia('(max-width: 1020px)').matches) $('#event').scrollIntoView(); // in a narrow window, the panel is below the list
}

// The user identifies an event either by its message ID, followed by "key:" and its ordering key if
// it has one, or by its partition and handle, such as 3/1797834319439-0.
$('#look').addEventListener('submit', e => {
  e.preventDefault();
  const text = $('#find').value.trim(), [messageId, key] = text.split(/\s+key:/);
  choose(parsePlace(text) ?? { messageId, orderingKey: key && toBase64(key) });
});

const standings = { UNSETTLED: 'waiting for delivery', ACKED: 'acked', RETRYING: 'will run again', DEAD: 'dead-lettered', IN_FLIGHT: 'in flight' };

const loadEvent = poll(async () => {
  if (!chosen) return;
  const requested = chosen, side = $('#facts');
  let response;
  try {
    response = await call('Events/Get', { topic, event: requested.event });
  } catch (e) {
    if (!(e instanceof Failure) || e.reason !== 'not_found') throw e;
    const recorded = await groupsWithRecord(requested.event);
    if (requested !== chosen) return;
    $('#change').hidden = $('#repeat').hidden = true;
    render(side, el('p', { class: 'quiet' }, requested.name || recorded.length ? 'The event no longer exists: it was cancelled or deleted by retention.' : e.message),
      ...recorded.map(group => el('p', {}, link(jobURL(topic, group, requested.event), 'Its job in ' + group))));
    return;
  }
  if (requested !== chosen) return;
  const { event: e, groups = [] } = response, due = +e.position.dueMs, pending = e.state === 'EVENT_STATE_PENDING';
  Object.assign(chosen, { id: formatPlace(e), name: eventName(e), due, event: { partition: e.partition ?? 0, handle: e.handle }, stored: e, groups: groups.map(g => g.group) });
  $('#change').hidden = !pending;
  $('#repeat').hidden = e.state !== 'EVENT_STATE_DUE' || !groups.length;
  const bytes = text => el('bdi', { class: 'mono' }, text);
  const outcome = g => {
    const standing = g.standing.replace('EVENT_STANDING_', '');
    if (pending) return e.onlyIf ? 'will be delivered if its guard holds' : 'will be delivered';
    if (e.state === 'EVENT_STATE_SKIPPED') return 'not delivered';
    return standings[standing] + (g.failures ? ` (failed ${plural(g.failures, 'time')})` : '') + (+g.nextMs > now() ? ` in ${formatDuration(g.nextMs - now())}` : '');
  };
  render(side,
    el('h2', {}, el('bdi', {}, eventName(e))),
    el('p', {}, `${formatDate(due)} ${year(due)} ${formatExact(due)} UTC`, el('br'), el('span', { class: 'quiet' }, e.state === 'EVENT_STATE_CANCELLED' ? 'cancelled' : e.state === 'EVENT_STATE_SKIPPED' ? 'skipped' : pending ? 'in ' + formatDuration(due - now()) : formatDuration(now() - due) + ' ago')),
    e.orderingKey || e.headers?.length || e.onlyIf ? el('dl', { class: 'facts' }, ...(e.orderingKey ? fact('Ordering key', bytes(decodeBytes(e.orderingKey))) : []),
      ...(e.onlyIf ? fact('Only if', e.onlyIf.compares ? bytes(e.onlyIf.compares.map(condition).join(' and ')) : 'a condition on keys that you do not have permission to read') : []),
      ...(e.headers ?? []).flatMap(h => fact(el('bdi', {}, printable(h.name)), bytes(decodeBytes(h.value))))) : '',
    el('pre', { dir: 'auto', tabindex: 0, 'aria-label': 'Payload' }, prettyJSON(decodeBytes(e.payload)) || 'no payload'),
    el('div', {}, el('h3', {}, 'State in each group'), groups.length
      ? el('dl', { class: 'facts' }, ...groups.flatMap(g => fact(el('bdi', {}, g.group), link(jobURL(topic, g.group, e), outcome(g)))))
      : el('p', { class: 'quiet' }, 'The topic has no groups.')));
});

// groupsWithRecord returns those of the first groups in which a deleted event's job still has a record.
async function groupsWithRecord(event) {
  const { groups = [] } = await call('Groups/List', { topic, limit: groupsPerPage });
  const jobs = await Promise.all(groups.map(g => unlessMissing(readJob(topic, g.name, event))));
  return groups.filter((_, i) => jobs[i]?.steps || jobs[i]?.status === 'succeeded').map(g => g.name);
}

// condition formats one comparison of an event guard, such as "users/ada version = 0".
const signs = { RELATION_GREATER: '>', RELATION_LESS: '<', RELATION_NOT_EQUAL: '≠' };
const condition = c => `${decodeBytes(c.key)} ${(c.target ?? 'VERSION').replace('TARGET_', '').replace('_REVISION', '').toLowerCase()} ${signs[c.relation] ?? '='} ${c.target === 'TARGET_VALUE' ? decodeBytes(c.value) : c.number ?? 0}`;

const groupPager = pager($('#more'), () => loadGroups());
const loadGroups = poll(requireFound(async () => {
  const [groups, next] = splitPage(await groupsOf(topic, groupPager.from, groupsPerPage + 1), g => g.name, groupsPerPage);
  groupPager.show(next);
  render($('#whom'), groups.length ? 'consumer groups that receive these events' : 'No group receives these events yet. Subscribe: almanac event subscribe TOPIC --group me');
  $('#queue').hidden = !groups.some(g => g.name === queueGroup);
  $('#groups').hidden = !groups.length;
  render($('#groups tbody'), ...groups.map(g => {
    const colour = g.stalled ? ' late' : g.lag ? '' : ' quiet', n = (v, more = '') => el('td', { class: 'n' + more }, int(v));
    return el('tr', {}, el('td', {}, groupLink(topic, g.name)), el('td', { class: g.stalled ? 'late' : '' }, g.state), el('td', { class: 'n' + colour }, int(g.lag) + (g.more ? '+' : '')),
      el('td', { class: 'n wide' + colour }, g.oldest ? formatDuration(now() - g.oldest) : '–'), n(g.inFlight, ' wide'), n(g.retrying, ' wide' + (g.retrying ? '' : ' quiet')), n(g.dead, g.dead ? '' : ' quiet'));
  }));
}));

// This request starts last, so that the others do not wait for a connection if it is slow.
listSchedules(topic);

// ---- Changes ---------------------------------------------------------------------------------------------------------

// refresh reloads the page's data, so that a change is visible immediately.
const refresh = () => { loadChart(); loadEvents(); loadEvent(); };

const resultMessages = {
  CANCELLED: 'Cancelled. It will not be delivered.', WITHDRAWN: 'Cancelled after it fell due, but before any delivery.', HANDED_OUT: 'Cancelled after it fell due, so a subscriber may already have processed it.',
  ALREADY_CANCELLED: 'The event was already cancelled.', NOT_FOUND: 'The event no longer exists.', MOVED: 'Rescheduled.', ALREADY_DUE: 'The event is already due, so it was not rescheduled.',
};
const reportResult = change => { refresh(); return resultMessages[change.answer.replace('EVENT_ANSWER_', '')]; };

$('#publish').addEventListener('click', () => confirmAction({
  title: 'Publish a test event', text: 'All groups of the topic will receive it when it falls due.', verb: 'Publish',
  fields: { Payload: '{"kind":"test"}', 'Due in': '10s', 'Message ID': 'test-' + Math.floor(now() / 1000) },
  async work(f) {
    const delayMs = parseDuration(f['Due in']);
    if (!(delayMs >= 0)) throw new Failure('enter a duration such as 10s, 5m, 2h or 3d');
    const { results: [r] } = await call('Events/Publish', { topic, events: [{ payload: toBase64(f.Payload), messageId: f['Message ID'], delayMs }] });
    if (r.error) throw new Failure(r.error.message, r.error.remedy);
    refresh();
    return r.duplicate ? 'Nothing was published: the message ID is already in use.' : `Published, due at ${formatTimestamp(+r.position.dueMs)} UTC.`;
  },
}));

$('#move').addEventListener('click', () => {
  const { event, name, due } = chosen;
  confirmAction({
    title: `Reschedule ${name}?`, text: 'The event keeps its ID and its payload.', verb: 'Reschedule', fields: { 'New due time (UTC)': new Date(due).toISOString().slice(0, 19).replace('T', ' ') },
    async work(f) {
      const dueMs = parseTime(f['New due time (UTC)']);
      if (!(dueMs > 0)) throw new Failure('enter a time in the format 2026-12-24 18:00:00');
      return reportResult((await call('Events/Reschedule', { topic, event, dueMs })).result);
    },
  });
});

$('#take').addEventListener('click', () => {
  const { event, name } = chosen;
  confirmAction({
    title: `Cancel ${name}?`, text: 'No group will receive it. This cannot be undone.', verb: 'Cancel 1 event', danger: true,
    work: async () => reportResult((await call('Events/Cancel', { topic, events: [event] })).results[0]),
  });
});

$('#again').addEventListener('click', () => {
  const { name, due, groups, stored: { partition = 0, position, messageId } } = chosen;
  confirmAction({
    title: `Deliver ${name} again?`, text: 'The selected group will receive the event again, marked as replayed. Other groups are not affected.', verb: 'Deliver again', fields: { Group: groups },
    async work({ Group: group }) {
      const only = { partition, position, count: 1, filter: { fromMs: due, toMs: due + 1, idPrefix: messageId } };
      const { done, running } = (await callStream('Events/Replay', { topic, group, ...only })).at(-1) ?? {};
      if (+running) throw new Failure(`a member of ${printable(group)} is still processing the event`, 'try again after the group has acked it');
      if (!+done) throw new Failure('the event no longer exists', 'it was cancelled or deleted by retention');
      refresh();
      return `${printable(group)} will receive the event again.`;
    },
  });
});

$('#cancel').addEventListener('click', async () => {
  const [fromMs, toMs] = range, filter = { fromMs, toMs };
  const cancel = async dryRun => {
    const parts = await callStream('Events/CancelWhere', { topic, filter, dryRun }, null);
    const sum = field => parts.reduce((n, part) => n + +(part[field] ?? 0), 0);
    return { count: sum('cancelled') + sum('withdrawn') + sum('handedOut'), late: sum('handedOut') };
  };
  let events;
  try {
    events = plural((await cancel(true)).count, 'event');
  } catch (e) {
    if (e instanceof Failure) { toast(e.message); return; }
    throw e;
  }
  confirmAction({
    title: `Cancel ${events}?`, text: `This cancels all pending events of ${printable(topic)} that are due ${formatInterval(fromMs, toMs)}. No group will receive them. This cannot be undone.`, verb: 'Cancel ' + events, danger: true,
    async work() {
      const { count, late } = await cancel(false).finally(refresh);
      return `Cancelled ${plural(count, 'event')}.` + (late ? ` Subscribers may already have received ${int(late)} of them.` : '');
    },
  });
});
