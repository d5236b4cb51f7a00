// Does anything need a person? Then an hour back and ahead, topics, and nodes. All of it is in one answer, which viewers share.
import { call, every, overview } from './api.js';
import { ask } from './ask.js';
import { bar } from './events.js';
import { Timeline, spark, trace, meter } from './timeline.js';
import { $, $$, el, fill, int, count, span, size, now, at, sentence, topicLink, groupLink } from './words.js';

let seen = {}; // the last overview

// keyless says whether nobody has written a key yet.
const keyless = () => fetch('/v1/kv/default/?limit=1').then(async a => a.ok && await a.text() === '', () => false);

const chart = new Timeline($('.timeline'), {
  count: () => [...(seen.due ?? []).map(c => bar(c, 'due')), ...(seen.pending ?? []).map(c => bar(c, 'come'))],
  changed: () => chart.load(),
});

const load = every(async () => {
  seen = await overview();
  const { problems = [], nodes = [], topics = [], missing = [] } = seen, up = nodes.filter(n => n.node.alive).length;
  const empty = !problems.length && nodes.length > 0 && !seen.topicsTotal && await keyless();
  fill($('#state'), problems.length ? `${count(problems.length, 'thing')} ${problems.length === 1 ? 'needs' : 'need'} a person` : empty ? 'The cluster runs, and it is empty' : 'All is well');
  fill($('#still'), problems.length ? works(seen) : empty ? `${nodes.length === 1 ? 'One node is' : count(nodes.length, 'node') + ' are'} up. Write a first key, or have something happen in ten seconds.` : 'Nothing needs a person.');
  document.title = problems.length ? count(problems.length, 'problem') + ' · Almanac' : 'Almanac';
  $('#empty').hidden = !empty;
  $('#problems').hidden = !problems.length;
  fill($('#problems'), ...problems.map(problem));
  if (!nodes.length) return; // nobody knows them now, so those of before stay
  $('#now').hidden = empty;
  $('#details').hidden = false;
  $('#events').hidden = $('#topics').hidden = !seen.topicsTotal;
  for (const f of $$('.figure')) figure(f, seen.series?.find(s => s.metric === f.dataset.metric)?.points ?? []);
  if (seen.topicsTotal) await chart.load();

  fill($('#which'), (seen.topicsTotal > topics.length ? `${topics.length} of ${int(seen.topicsTotal)}, ` : '') + 'those in trouble first, then the largest');
  fill($('#topics tbody'), ...topics.map(topic));
  $('#all').href = at('/ui/topics');
  fill($('#all'), seen.topicsTotal === 1 ? 'More about the topic' : `All ${int(seen.topicsTotal ?? 0)} topics`);
  fill($('#up'), up === nodes.length ? `all ${up} are up` : `${up} of ${nodes.length} are up`);
  fill($('#nodes tbody'), ...nodes.toSorted((a, b) => !!a.node.alive - !!b.node.alive).map(node));
  fill($('#missing'), missing.map(sentence).join(' '));
});

const down = p => p.nodeIds?.some(id => seen.nodes?.some(n => n.node.nodeId === id && !n.node.alive));

// works says what still does. It says nothing if that is in doubt.
const works = ({ status, problems }) => status.oracle === 'ORACLE_STATE_READY' && !status.rangesWithoutLeader && problems.every(p => p.group || down(p) && !p.rangeIds)
  ? 'Writes, reads and all other events go on as usual.' : '';

const states = {
  GROUP_STATE_PAUSED: ['Paused', 'late'], GROUP_STATE_NO_MEMBERS: ['Unread', 'late'], GROUP_STATE_RETRY_FULL: ['Failing', 'fail'],
  GROUP_STATE_WINDOW_FULL: ['Full', 'late'], GROUP_STATE_MEMORY: ['Full', 'late'],
};

// problem returns the line of a problem: a word for its kind, the sentence, and the one action that helps.
function problem(p) {
  const line = (id, kind, colour, words, ...help) => el('li', { 'data-id': id }, el('span', { class: 'kind ' + colour }, kind), el('p', {}, ...words), ...help);
  const g = p.group && seen.groups?.find(g => g.topic === p.topic && g.group === p.group);
  if (!g) {
    const [point, ...rest] = p.text.split('; ').map(sentence);
    const kind = down(p) ? 'Down' : p.nodeIds ? 'Node' : p.rangeIds ? 'Data' : 'Cluster';
    return line(p.text, kind, 'fail', [el('b', {}, ...linked(point, p)), ' ', ...linked(rest.join(' '), p)]);
  }
  const [kind, colour] = states[g.state], why = p.text.slice(`group ${g.group} of topic ${g.topic}`.length);
  return line(g.topic + '/' + g.group, kind, colour,
    [el('b', {}, 'Group ', groupLink(g.topic, g.group), ' of ', topicLink(g.topic), sentence(why)), ` ${count(+g.lag, 'event')} ${+g.lag === 1 ? 'waits' : 'wait'} for it, the oldest for ${span(now() - g.oldestMs)}.`],
    ...(kind === 'Paused' ? [el('button', { type: 'button', 'data-topic': g.topic, 'data-group': g.group }, 'Resume…')] : []));
}

// linked returns a sentence in which the numbers of nodes and ranges lead to them.
function linked(text, p) {
  let kind;
  return text.split(/(\b(?:node|range)s?\b|\d+)/i).map((part, i) => {
    if (i % 2 === 0) return part;
    if (!/^\d/.test(part)) { kind = part.toLowerCase().replace(/s$/, ''); return part; }
    if (kind === 'node' && p.nodeIds?.includes(part)) return el('a', { href: at('/ui/nodes') + '#node-' + part }, part);
    return kind === 'range' && p.rangeIds?.includes(part) ? el('a', { href: at('/ui/nodes', { range: part }) }, part) : part;
  });
}

const rate = n => n < 10 && n % 1 ? n.toFixed(1) : int(n);

function figure(f, points) {
  const name = $('.quiet', f).textContent, seconds = f.dataset.metric.endsWith('_seconds'), last = points.at(-1);
  const [value, unit] = last === undefined ? ['–', ''] : seconds ? span(last * 1000).split(/ (.*)/) : [rate(last), '/s'];
  fill($('.value', f), value, ' ', el('small', {}, unit));
  trace($('svg', f), points, { seconds, label: `${name} in the last hour: ${value} ${unit} now, ${seconds ? span(Math.max(...points, 0) * 1000) : rate(Math.max(...points, 0)) + ' /s'} at most` });
}

function topic(t) {
  const stands = seen.problems?.some(p => p.topic === t.name), colour = stands ? ' late' : +t.waiting ? '' : ' quiet', left = t.nextDueMs - now(), come = +(t.pending?.count ?? 0);
  return el('tr', { 'data-id': t.name },
    el('td', { class: 'name' }, topicLink(t.name)), el('td', {}, spark(t.hours.map(Number))), el('td', { class: 'n' }, (t.pending?.estimated ? '~' : '') + int(come)),
    el('td', { class: 'n wide' }, +t.nextDueMs ? left < 1000 ? '0 s' : span(left) : '–'),
    el('td', { class: 'n' + colour }, int(t.waiting ?? 0)), el('td', { class: 'n wide' + colour }, +t.oldestMs ? span(now() - t.oldestMs) : '–'),
    el('td', { class: 'n wide' + (+t.dead ? '' : ' quiet') }, int(t.dead ?? 0)));
}

const silent = { suspect: 'silent', down: 'down' };

function node({ node: n }) {
  const used = Math.round(100 * (1 - n.freeBytes / n.diskBytes));
  return el('tr', { 'data-id': n.nodeId },
    el('td', { title: n.address }, el('a', { href: at('/ui/nodes') + '#node-' + n.nodeId }, n.nodeId), ' ', el('span', { class: n.alive ? 'quiet' : 'fail' }, n.state === 'up' ? '' : silent[n.state] ?? n.state)),
    el('td', {}, n.locality || n.address), el('td', { class: 'n' }, n.alive ? int(n.leaders ?? 0) : '–'),
    el('td', { class: 'n', title: `${size(n.bytes)} of data, ${size(n.freeBytes)} free` }, ...(n.alive && n.diskBytes ? [meter(used), used + ' %'] : ['–'])));
}

$('#problems').addEventListener('click', e => {
  const { topic, group } = e.target.closest('button')?.dataset ?? {};
  if (!group) return;
  ask({
    title: `Resume group ${group}?`, text: `Its members get the events of ${topic} that waited, as fast as they handle them.`, verb: 'Resume',
    async work() {
      await call('Groups/Alter', { topic, group, policy: { paused: false } });
      load();
      return `Group ${group} goes on.`;
    },
  });
});

for (const b of $$('.command button')) {
  b.addEventListener('click', async () => {
    await navigator.clipboard?.writeText(b.previousElementSibling.textContent);
    b.textContent = 'Copied';
  });
}
