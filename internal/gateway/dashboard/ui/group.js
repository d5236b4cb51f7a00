// The page of a queue or another consumer group. It shows why delivery is blocked, if it is, the jobs by
// state, and the progress in each partition.
import { call, poll, overview, requireFound, Failure } from './api.js';
import { confirmAction } from './ask.js';
import { backlogOf, countStates, formatCount, readySince } from './backlog.js';
import { states } from './events.js';
import { updateJobs } from './jobs.js';
import { groupOfPage, groupURL, link, queueGroup, receiverName } from './links.js';
import { confirmPause } from './pause.js';
import { lineChart } from './timeline.js';
import { $, $$, el, render, int, plural, formatClock, formatDuration, formatDate, formatSetting, formatTimestamp, printable, now, pageURL, parseTime, sentence, topicLink, DAY } from './words.js';

const { topic, group } = groupOfPage();
const isQueue = group === queueGroup, title = receiverName(topic, group);
const crumbs = isQueue ? [link(pageURL('/ui/queues'), 'Queues')] : [link(pageURL('/ui/topics'), 'Topics'), topicLink(topic)];
render($('#crumbs'), ...crumbs.flatMap(crumb => [crumb, ' / ']));
document.title = `${title} · ${isQueue ? 'Queues' : printable(topic)} · Almanac`;
$('#name').textContent = title;

poll(overview);

// The partition table initially has initialPartitions rows, and fetchLimit rows when expanded.
const initialPartitions = 5, fetchLimit = 200;

let paused = false, showAll = false, unfinished = 0;

const loadPartitions = poll(requireFound(async () => {
  const described = await call('Groups/Describe', { topic, group });
  const { group: g, partitions = [] } = described, policy = g.policy;
  const backlog = await backlogOf(topic, group, partitions);
  const sum = k => partitions.reduce((n, p) => n + (+p[k] || 0), 0), order = Object.keys(states), stalled = p => states[p.state]?.[1] && +p.lag > 0 && backlog.count > 0;
  const worst = order.find(s => partitions.some(p => p.state === s)), stuck = partitions.filter(stalled), more = partitions.some(p => p.lagMore) ? '+' : '';
  paused = !!policy.paused;
  unfinished = sum('lag');
  updateJobs({ unfinished, inFlight: sum('inFlight'), retrying: sum('retrying'), dead: sum('dead') }, reload);
  render($('#about'), `Ack deadline: ${formatSetting(+policy.ackDeadlineMs)}. A job without its own limit is dead after at most ${plural(policy.maxAttempts, 'failure')}.${flowLimits(policy)} `,
    isQueue ? link(pageURL('/ui/topic', { name: topic }), 'Timeline and schedules') : '');
  render($('#pause'), paused ? 'Resume…' : 'Pause…');
  $('#pause').classList.toggle('main', paused);

  // The URL is not a link, because opening it would send a request to the target.
  $('#push').hidden = !g.pushUrl;
  render($('#push'), 'Events are pushed to ', el('bdi', { class: 'mono' }, printable(g.pushUrl ?? '')),
    g.pushSigned ? ' with a signature.' : ' without a signature.');

  const problems = +described.pushUnavailableSinceMs ? [pushProblem(described)] : [];
  if (sum('blockedKeys')) problems.push(blockedKeysProblem(sum('blockedKeys')));
  if (paused || stuck.length) problems.push(stallProblem(paused ? 'GROUP_STATE_PAUSED' : worst, backlog));
  $('#problems').hidden = !problems.length;
  render($('#problems'), ...problems);
  render($('#stuck'), stuck.length ? `${stuck.length} of ${partitions.length} ${stuck.length === 1 ? 'is' : 'are'} stalled` : 'none is stalled');
  const sorted = partitions.toSorted((a, b) => !!stalled(b) - !!stalled(a) || (b.lag ?? 0) - (a.lag ?? 0));
  render($('#parts tbody'), ...sorted.slice(0, showAll ? fetchLimit : initialPartitions).map(p => {
    const colour = stalled(p) ? ' late' : +p.lag ? '' : ' quiet', done = +(p.cursor?.dueMs ?? 0);
    return el('tr', { 'data-id': p.partition ?? 0 },
      el('td', {}, int(p.partition ?? 0)), el('td', { class: stalled(p) ? 'late' : '' }, states[p.state]?.[0] ?? 'Unknown'), el('td', { class: 'n' + colour }, int(p.lag ?? 0) + (p.lagMore ? '+' : '')),
      el('td', { class: 'n' + colour }, readySince(p) ? formatDuration(now() - readySince(p)) : '–'), el('td', { class: 'n wide' }, int(p.inFlight ?? 0)), el('td', { class: 'n wide' + (p.retrying ? '' : ' quiet') }, int(p.retrying ?? 0)),
      el('td', { class: 'n wide' }, done ? formatTimestamp(done) : '–'));
  }));
  $('#more').hidden = partitions.length <= initialPartitions;
  render($('#more'), showAll ? 'Show fewer' : `Show ${Math.min(partitions.length, fetchLimit) - initialPartitions} more`);

  render($('#lag'), int(unfinished) + more);
  $('#lag').classList.toggle('late', stuck.length > 0);
  render($('#oldest'), describeBacklog(backlog));
}));

const loadCounts = poll(requireFound(async () => {
  const { partitions = [] } = await call('Groups/Describe', { topic, group });
  showCounts(await countStates(topic, group, partitions, await backlogOf(topic, group, partitions)));
}), { scanNote: $('#tabs-time') });

function reload() {
  loadPartitions();
  loadCounts();
}

// stallProblem returns the list item for a state in which the group receives nothing.
function stallProblem(state, { count, more }) {
  const [description, , kind, remedy] = states[state], noun = isQueue ? 'job' : 'event';
  const headline = state === 'GROUP_STATE_PAUSED' ? `The ${isQueue ? 'queue' : 'group'} is paused.` : sentence(description);
  const waiting = more ? `${int(count)}+ ${noun}s are` : plural(count, noun + ' is', noun + 's are');
  return el('li', { 'data-id': state }, el('span', { class: 'kind ' + (state === 'GROUP_STATE_RETRY_FULL' ? 'fail' : 'late') }, kind),
    el('p', {}, el('b', {}, headline), count ? ` ${waiting} waiting. ` : ' ', remedy));
}

function showCounts(counts) {
  const each = Object.values(counts);
  const all = { count: each.reduce((n, c) => n + c.count, 0), more: each.some(c => c.more), estimated: each.some(c => c.estimated) };
  for (const [state, count] of Object.entries({ ...counts, all })) {
    const value = $(`[data-tab=${state}] .value`);
    render(value, formatCount(count));
    value.dataset.state = count.count ? state : 'none';
  }
}

function describeBacklog({ count, more, since }) {
  if (!count && !more) return 'No backlog: no job could run now.';
  const age = since ? ` The oldest has been waiting for ${formatDuration(now() - since)}.` : '';
  return `Backlog: ${more ? int(count) + '+ jobs' : plural(count, 'job')} could run now.${age}`;
}

// blockedKeysProblem returns the list item for the ordering keys that dead jobs block.
function blockedKeysProblem(count) {
  return el('li', { 'data-id': 'blocked' }, el('span', { class: 'kind fail' }, 'Blocked'), el('p', {},
    el('b', {}, `${plural(count, 'key')} ${count === 1 ? 'is' : 'are'} blocked.`),
    ' The later jobs of such a key wait until you retry or purge its dead job. ',
    link(groupURL(topic, group, { jobs: 'dead', search: 'blocks:key' }), 'Show these dead jobs')));
}

// pushProblem returns the list item for an unavailable push target.
function pushProblem({ pushUnavailableSinceMs, pushError = '' }) {
  const since = +pushUnavailableSinceMs, when = `${formatDate(since)} ${formatClock(since, true)} UTC`;
  return el('li', { 'data-id': 'push' }, el('span', { class: 'kind fail' }, 'Failing'), el('p', {},
    el('b', {}, 'The push target is unavailable.'),
    ` Requests have failed since ${when} (${formatDuration(now() - since)} ago). Last error: `,
    el('code', {}, el('bdi', {}, printable(pushError) || 'none reported')),
    '. Check the target. Delivery resumes automatically when it recovers.'));
}

const loadHour = poll(async () => {
  const { minutes = [] } = await call('Groups/LastHour', { topic, group });
  for (const f of $$('.figure')) {
    const lag = f.dataset.of === 'lag', points = minutes.map(m => +(m[f.dataset.of] ?? 0)), name = $('.quiet', f).textContent;
    if (lag && points.length) points[points.length - 1] = unfinished; // match the current value shown next to the chart
    const latest = points.at(-1) ?? 0;
    if (!lag) render($('.value', f), int(latest), ' ', el('small', {}, '/min'));
    lineChart($('svg', f), points, { steps: 60, label: `${name} in the last hour: ${int(latest)} now, peak ${int(Math.max(...points, 0))}` });
  }
});

// The charts have no width until the group has loaded.
new ResizeObserver(loadHour).observe($('.figures'));

$('#more').addEventListener('click', () => { showAll = !showAll; loadPartitions(); });

// ---- Changes ---------------------------------------------------------------------------------------------------------

$('#pause').addEventListener('click', () => confirmPause(topic, group, !paused, reload));

$('#reset').addEventListener('click', () => confirmAction({
  title: `Reset the cursor of ${title}`, text: `${title} will receive all events that are due at or after this time, including those that it has already acked.`, verb: 'Preview…',
  fields: { 'Reset to (UTC)': new Date(now() - now() % (DAY / 24)).toISOString().slice(0, 16).replace('T', ' ') },
  async work(f) {
    const atMs = parseTime(f['Reset to (UTC)']);
    if (!(atMs > 0)) throw new Failure('enter a time in the format 2026-12-24 18:00');
    const { partitions = [] } = await call('Groups/Reset', { topic, group, to: { atMs }, dryRun: true }), sum = k => partitions.reduce((n, p) => n + +(p[k] ?? 0), 0);
    return () => confirmAction({
      title: `Reset to ${formatTimestamp(atMs)} UTC?`, verb: 'Reset', danger: true,
      text: `${plural(sum('again'), 'processed event')} would be delivered again, and ${plural(sum('skipped'), 'ready event')} would be skipped. Jobs that sleep or await a retry are kept.`,
      async work() {
        await call('Groups/Reset', { topic, group, to: { atMs } });
        reload();
        return `${title} was reset to ${formatTimestamp(atMs)} UTC.`;
      },
    });
  },
}));

// flowLimits returns a sentence that lists a group's flow limits, or '' if it has none.
function flowLimits({ rateEvents, maxInFlight, keyInFlight }) {
  const per = seconds => +(rateEvents * seconds).toPrecision(9), units = [[1, 'second'], [60, 'minute'], [3600, 'hour'], [86400, 'day']];
  const [seconds, unit] = units.find(([s]) => per(s) >= 1) ?? units[0];
  const limits = [
    rateEvents && `${per(seconds)} per ${unit}`, maxInFlight && `${int(maxInFlight)} in flight`, keyInFlight && `${int(keyInFlight)} in flight per key`,
  ].filter(Boolean);
  return limits.length ? ` Limits: ${limits.join(', ')}.` : '';
}
