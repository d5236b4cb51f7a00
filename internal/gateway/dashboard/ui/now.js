// The overview page. It shows the cluster's problems, the groups with failed jobs, the events of the
// past and the next hour, the topics and the nodes. This data comes from a single Overview response,
// which the node caches for all viewers.
import { call, poll, overview } from './api.js';
import { formatCount } from './backlog.js';
import { toBar } from './events.js';
import { groupLink, groupURL, queueGroup, queueLink } from './links.js';
import { mayOnTopic } from './permissions.js';
import { confirmPause } from './pause.js';
import { Timeline, sparkline, lineChart, meter } from './timeline.js';
import { $, $$, el, render, describeBackup, int, plural, formatDuration, formatBytes, now, pageURL, sentence, topicLink, DAY } from './words.js';

let latest = {}; // the latest Overview response

// hasNoKeys reports whether the default keyspace is empty, and the only one.
async function hasNoKeys() {
  try {
    const { kvs } = await call('KV/Range', { prefix: true, limit: 1, keysOnly: true });
    if (kvs) return false;
    const { keyspaces = [] } = await call('Keyspaces/List', { limit: 3 });
    return keyspaces.every(k => ['default', 'system'].includes(k.name));
  } catch {
    return false;
  }
}

// isUncounted reports whether the node is still counting a topic's events, or has failed to.
const isUncounted = t => t.pending?.estimated && !+t.pending.count;

// waitingTime returns how long the oldest runnable job has waited, or '' if no job could run now.
function waitingTime({ readySinceMs }) {
  const since = +(readySinceMs ?? 0);
  return since && since <= now() ? formatDuration(now() - since) : '';
}

const chart = new Timeline($('.timeline'), {
  count: () => [...(latest.due ?? []).map(c => toBar(c, 'due')), ...(latest.pending ?? []).map(c => toBar(c, 'pending'))],
  changed: () => chart.load(),
});

const maxAdvice = 3; // `almanac cluster status` shows the rest

const load = poll(async () => {
  latest = await overview();
  for (const g of latest.groups ?? []) g.mayResume = g.state === 'GROUP_STATE_PAUSED' && await mayOnTopic('subscribe', g.topic);
  const { problems = [], nodes = [], topics = [], missing = [] } = latest, up = nodes.filter(n => n.node.alive).length;
  const { failingGroups = [] } = latest, newDead = failingGroups.filter(hasNewDead).length;
  const empty = !problems.length && nodes.length > 0 && !latest.topicsTotal && await hasNoKeys();
  render($('#state'), problems.length ? `${plural(problems.length, 'problem')} ${problems.length === 1 ? 'needs' : 'need'} attention` : empty ? 'The cluster is running and has no data yet' : 'The cluster is healthy');
  render($('#still'), problems.length ? reassurance(latest) : empty ? `${nodes.length === 1 ? 'One node is' : plural(nodes.length, 'node') + ' are'} up. Write your first key, or schedule an event that is due in ten seconds.` : newDead ? 'Its nodes and ranges work normally, but jobs have failed.' : 'No problems need attention.');
  document.title = problems.length ? plural(problems.length, 'problem') + ' · Almanac' : 'Almanac';
  $('#empty').hidden = !empty;
  $('#problems').hidden = !problems.length;
  render($('#problems'), ...problems.map(problemRow));
  const { advice = [] } = latest.status;
  $('#advice').hidden = !advice.length;
  render($('#advice'), advice.slice(0, maxAdvice).map(sentence).join(' '));
  if (!nodes.length) { // The previous data would show nodes as up that may be down.
    $('#failing').hidden = $('#now').hidden = $('#details').hidden = true;
    render($('#still'), missing.map(sentence).join(' '));
    return;
  }
  $('#failing').hidden = !failingGroups.length;
  render($('#new-dead'), newDead ? 'jobs have died in the last 24 hours' : '');
  render($('#failing tbody'), ...failingGroups.map(failingRow));
  $('#now').hidden = empty;
  $('#details').hidden = false;
  $('#events').hidden = $('#topics').hidden = !latest.topicsTotal;
  for (const f of $$('.figure')) renderMetric(f, latest.series?.find(s => s.metric === f.dataset.metric)?.points ?? []);
  chart.counting = topics.some(isUncounted);
  if (latest.topicsTotal) await chart.load();

  render($('#which'), (latest.topicsTotal > topics.length ? `${topics.length} of ${int(latest.topicsTotal)}, ` : '') + 'topics with problems first, then by size');
  render($('#topics tbody'), ...topics.map(topicRow));
  $('#all').href = pageURL('/ui/topics');
  render($('#all'), latest.topicsTotal === 1 ? 'Topic list' : `All ${int(latest.topicsTotal ?? 0)} topics`);
  render($('#up'), `${up} of ${nodes.length} up`);
  render($('#nodes tbody'), ...nodes.toSorted((a, b) => !!a.node.alive - !!b.node.alive).map(nodeRow));
  render($('#missing'), missing.map(sentence).join(' ') + describeBackup(latest.status.lastBackupMs));
});

const involvesDownNode = p => p.nodeIds?.some(id => latest.nodes?.some(n => n.node.nodeId === id && !n.node.alive));

// reassurance returns a sentence stating that the rest of the cluster works normally. It returns an
// empty string unless the oracle is ready, every range has a leader, and each problem concerns only
// a consumer group or a node that is down.
const reassurance = ({ status, problems }) => status.oracle === 'ORACLE_STATE_READY' && !status.rangesWithoutLeader && problems.every(p => p.group || involvesDownNode(p) && !p.rangeIds)
  ? 'Reads, writes and all other event deliveries continue normally.' : '';

// states maps each blocked state of a group to a one-word label and a CSS colour class.
const states = {
  GROUP_STATE_PAUSED: ['Paused', 'late'], GROUP_STATE_NO_MEMBERS: ['Stalled', 'late'], GROUP_STATE_RETRY_FULL: ['Failing', 'fail'],
  GROUP_STATE_WINDOW_FULL: ['Full', 'late'], GROUP_STATE_MEMORY: ['Full', 'late'],
};

// problemRow returns the list item for a problem: a one-word category, the description and, for a
// paused group, a button that resumes it.
const blockedKeysCause = 'The later jobs of such a key wait until you retry or purge its dead job.';

function problemRow(p) {
  const line = (id, kind, colour, content, ...actions) => el('li', { 'data-id': id }, el('span', { class: 'kind ' + colour }, kind), el('p', {}, ...content), ...actions);
  if (+p.blockedKeys) {
    const subject = p.group === queueGroup ? ['Queue ', queueLink(p.topic)] : ['Group ', groupLink(p.topic, p.group), ' of topic ', topicLink(p.topic)];
    return line(`${p.topic}/${p.group}/blocked`, 'Blocked', 'fail', [el('b', {}, ...subject, ` has ${plural(+p.blockedKeys, 'blocked key')}.`), ' ', blockedKeysCause]);
  }
  const g = p.group && latest.groups?.find(g => g.topic === p.topic && g.group === p.group);
  if (!g) {
    const [headline, ...rest] = p.text.split('; ').map(sentence);
    const kind = involvesDownNode(p) ? 'Down' : p.nodeIds ? 'Node' : p.rangeIds ? 'Data' : 'Cluster';
    return line(p.text, kind, 'fail', [el('b', {}, ...withLinks(headline, p)), ' ', ...withLinks(rest.join(' '), p)]);
  }
  const isIdle = g.state === 'GROUP_STATE_NO_MEMBERS' && +g.readySinceMs > now(); // All its jobs are postponed.
  const [kind, colour] = isIdle ? ['Idle', 'quiet'] : states[g.state], reason = p.text.slice(`group ${g.group} of topic ${g.topic}`.length);
  const subject = g.group === queueGroup ? ['Queue ', queueLink(g.topic)] : ['Group ', groupLink(g.topic, g.group), ' of topic ', topicLink(g.topic)];
  return line(g.topic + '/' + g.group, kind, colour,
    [el('b', {}, ...subject, sentence(reason)), ` ${plural(+g.lag, g.group === queueGroup ? 'job' : 'event')} ${+g.lag === 1 ? 'is' : 'are'} waiting${waitingTime(g) && ', the oldest for ' + waitingTime(g)}.`],
    ...(g.mayResume ? [el('button', { type: 'button', 'data-topic': g.topic, 'data-group': g.group }, 'Resume…')] : []));
}

// withLinks splits a sentence into DOM children, and turns the IDs of the problem's nodes and
// ranges into links.
function withLinks(text, p) {
  let kind;
  return text.split(/(\b(?:node|range)s?\b|\d+)/i).map((part, i) => {
    if (i % 2 === 0) return part;
    if (!/^\d/.test(part)) { kind = part.toLowerCase().replace(/s$/, ''); return part; }
    if (kind === 'node' && p.nodeIds?.includes(part)) return el('a', { href: pageURL('/ui/nodes') + '#node-' + part }, part);
    return kind === 'range' && p.rangeIds?.includes(part) ? el('a', { href: pageURL('/ui/nodes', { range: part }) }, part) : part;
  });
}

function rate(n) {
  if (n > 0 && n < 0.1) return '<0.1';
  return n < 10 && n % 1 ? n.toFixed(1) : int(n);
}

function renderMetric(f, points) {
  const name = $('.quiet', f).textContent, seconds = f.dataset.metric.endsWith('_seconds'), last = points.at(-1);
  const [value, unit] = last === undefined ? ['–', ''] : seconds ? formatDuration(last * 1000).split(/ (.*)/) : [rate(last), '/s'];
  render($('.value', f), value, ' ', el('small', {}, unit));
  lineChart($('svg', f), points, { seconds, label: `${name} in the last hour: ${value} ${unit} now, peak ${seconds ? formatDuration(Math.max(...points, 0) * 1000) : rate(Math.max(...points, 0)) + ' /s'}` });
}

const hasNewDead = g => now() - (g.lastDeadMs ?? 0) < DAY;

// A node checks this many postponed jobs of each partition for failures.
const checkedJobs = 256;

// failingRow returns the row of a group with failed jobs. Its links open the tabs of those jobs.
function failingRow({ topic, group, retrying = 0, failed = 0, dead = 0, lastDeadMs }) {
  const cell = (jobs, colour, counted) => el('td', { class: 'n ' + (counted.count ? colour : 'quiet') },
    counted.count ? el('a', { href: groupURL(topic, group, { jobs }) }, formatCount(counted)) : '0');
  const colour = hasNewDead({ lastDeadMs }) ? 'fail' : '';
  const name = group === queueGroup ? [queueLink(topic)] : [groupLink(topic, group), ' of topic ', topicLink(topic)];
  return el('tr', { 'data-id': JSON.stringify([topic, group]) }, el('td', { class: 'name' }, ...name),
    cell('retrying', 'late', { count: +failed, more: +retrying > Math.max(checkedJobs, +failed) }), cell('dead', colour, { count: +dead }),
    el('td', { class: 'n wide ' + colour }, +lastDeadMs ? formatDuration(now() - lastDeadMs) + ' ago' : '–'));
}

function topicRow(t) {
  const hasProblem = latest.problems?.some(p => p.topic === t.name), colour = hasProblem ? ' late' : +t.waiting ? '' : ' quiet', left = t.nextDueMs - now(), pending = +(t.pending?.count ?? 0);
  return el('tr', { 'data-id': t.name },
    el('td', { class: 'name' }, topicLink(t.name)), el('td', {}, sparkline(t.hours.map(Number))), el('td', { class: 'n' }, isUncounted(t) ? 'counting…' : (t.pending?.estimated ? '~' : '') + int(pending)),
    el('td', { class: 'n wide' }, +t.nextDueMs ? left < 1000 ? '0 s' : formatDuration(left) : '–'),
    el('td', { class: 'n' + colour }, int(t.waiting ?? 0)), el('td', { class: 'n wide' + colour }, waitingTime(t) || '–'),
    el('td', { class: 'n wide' + (+t.dead ? '' : ' quiet') }, int(t.dead ?? 0)));
}

const downStates = { suspect: 'unresponsive', down: 'down' };

function nodeRow({ node: n }) {
  const used = Math.round(100 * (1 - n.freeBytes / n.diskBytes));
  return el('tr', { 'data-id': n.nodeId },
    el('td', { title: n.address }, el('a', { href: pageURL('/ui/nodes') + '#node-' + n.nodeId }, n.nodeId), ' ', el('span', { class: n.alive ? 'quiet' : 'fail' }, n.state === 'up' ? '' : downStates[n.state] ?? n.state)),
    el('td', {}, n.locality || n.address), el('td', { class: 'n' }, n.alive ? int(n.leaders ?? 0) : '–'),
    el('td', { class: 'n', title: `${formatBytes(n.bytes)} of data, ${formatBytes(n.freeBytes)} free` }, ...(n.alive && n.diskBytes ? [meter(used), used + ' %'] : ['–'])));
}

$('#problems').addEventListener('click', e => {
  const { topic, group } = e.target.closest('button')?.dataset ?? {};
  if (group) confirmPause(topic, group, false, load);
});

for (const b of $$('.command button')) {
  b.addEventListener('click', async () => {
    const command = b.previousElementSibling;
    try {
      await navigator.clipboard.writeText(command.textContent);
      b.textContent = 'Copied';
    } catch { // Browsers offer the clipboard only over HTTPS or on localhost.
      getSelection().selectAllChildren(command);
      b.textContent = 'Selected';
    }
  });
}
