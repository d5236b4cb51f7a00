// The nodes page. It shows the state of each node, whether any range is under-replicated, which
// range holds a given key and why it is placed where it is, the placement operators in progress,
// and the largest ranges.
import { call, poll, overview, lastOverview, Failure } from './api.js';
import { splitPage, listKeyspaces, pager, pageSize } from './pages.js';
import { meter } from './timeline.js';
import { $, el, render, describeBackup, int, plural, now, formatBytes, formatDuration, decodeBytes, toBase64, printable, sentence, topicLink } from './words.js';

// topN is the number of largest ranges, and of placement operators, that the page lists.
const topN = 10;

const downStates = { suspect: 'Unresponsive', down: 'Down', draining: 'Draining, but unresponsive', drained: 'Drained, and unresponsive' };

poll(async () => {
  const { status: s, nodes = [], problems = [] } = await overview(), ofCluster = problems.filter(p => !p.topic);
  $('#problems').hidden = !ofCluster.length;
  render($('#problems'), ...ofCluster.map(p => el('li', {}, el('span', { class: 'kind fail' }, 'Cluster'), el('p', {}, p.text.split('; ').map(sentence).join(' ')))));
  if (!nodes.length) {
    render($('#up'), 'Node information is unavailable');
    render($('#about'));
    return;
  }
  const up = s.nodesAlive ?? 0, all = s.nodesTotal, versions = [...new Set(nodes.map(n => n.node.version))];
  oracleNodeID = s.oracleNodeId;
  render($('#up'), up === all ? (up === 1 ? 'The node is up' : `All ${int(up)} nodes are up`) : `${int(up)} of ${plural(+all, 'node')} ${up === 1 ? 'is' : 'are'} up`);
  render($('#about'), `${plural(s.ranges ?? 0, 'range')}, ${s.rangesBelowTarget ? `of which ${int(s.rangesBelowTarget)} ${+s.rangesBelowTarget === 1 ? 'is' : 'are'} under-replicated` : 'fully replicated'}. `
    + (versions.length === 1 ? `Version: ${versions[0]}.` : `Mixed versions: ${versions.join(' and ')}.`) + describeUpgrade(s.upgrade) + describeBackup(s.lastBackupMs));
});

// describeUpgrade returns a sentence about the upgrade, or nothing if its state is unknown.
function describeUpgrade(u) {
  if (!u) return '';
  if (u.state === 'finalized') return ' All features of this release are enabled.';
  if (u.state === 'finalizing') return ' The upgrade is being finalized, which waits until all nodes run the new release.';
  const left = u.finalizeAtMs - now();
  return ' The upgrade is not finalized, so a rollback is possible' + (left > 0 ? ` for another ${formatDuration(left)}.` : '.');
}

let oracleNodeID; // the node that runs the timestamp oracle

const nodePager = pager($('#more-nodes'), () => loadNodes());
const loadNodes = poll(async () => {
  const { nodes = [] } = await call('Cluster/Nodes', { after: nodePager.from, limit: pageSize + 1 }), [shown, next] = splitPage(nodes, n => n.nodeId);
  nodePager.show(next);
  render($('#nodes tbody'), ...shown.toSorted((a, b) => !!a.alive - !!b.alive || (a.locality ?? '').localeCompare(b.locality ?? '') || a.nodeId - b.nodeId).map(n => {
    const used = Math.round(100 * (1 - n.freeBytes / n.diskBytes));
    return el('tr', { 'data-id': n.nodeId, id: 'node-' + n.nodeId },
      el('td', {}, el('b', {}, n.nodeId), n.locality ? el('span', { class: 'quiet' }, ' ' + n.locality) : ''), el('td', { class: 'wide mono' }, n.address),
      el('td', { class: n.alive ? '' : 'fail' }, (!n.alive && downStates[n.state]) || sentence(n.state).slice(0, -1), n.nodeId === oracleNodeID ? ', runs the timestamp oracle' : ''),
      el('td', { class: 'n' }, n.alive ? int(n.leaders ?? 0) : '–'), el('td', { class: 'n wide' }, int(n.ranges ?? 0)), el('td', { class: 'n wide' }, n.alive ? formatBytes(n.bytes) : '–'),
      el('td', { class: 'n', title: formatBytes(n.freeBytes) + ' free' }, ...(n.alive && +n.diskBytes ? [meter(used), used + ' %'] : ['–'])));
  }));
});

poll(async () => {
  const { operators = [], total } = await call('Cluster/Operators', { limit: topN });
  render($('#moving'), total > topN ? `the first ${topN} of ${int(total)}` : '');
  render($('#moves'), operators.length
    ? el('table', {}, el('tbody', {}, ...operators.map(o => el('tr', { 'data-id': o.id }, el('td', {}, 'Range ' + o.rangeId), el('td', {}, o.steps?.[o.step - 1] ?? o.kind, el('br'), el('span', { class: 'quiet' }, o.reason)),
      el('td', { class: 'n' + (o.state === 'stuck' ? ' late' : '') }, o.state === 'stuck' ? 'stuck' : o.progress ? o.progress + ' %' : '')))))
    : el('p', { class: 'quiet' }, 'None in progress. To move all replicas off a node before maintenance, run ', el('code', {}, 'almanac cluster drain NODE')));
});

// describeSpan describes the keys or partitions that a range holds.
function describeSpan(r) {
  const start = decodeBytes(r.start, 200), end = decodeBytes(r.end, 200);
  if (!r.topic) return start || end ? `${start || 'the first key'} – ${end || 'the last key'}` : 'all keys';
  const to = end && end - 1;
  return start === '0' && !end ? 'all partitions' : +start === to ? 'partition ' + start : `partitions ${start} – ${to || 'the last'}`;
}
const owner = r => r.topic ? el('span', {}, 'topic ', topicLink(r.topic)) : 'keyspace ' + printable(r.keyspace ?? '');

function describeRangeState({ state, replicas = [], targetReplicas }) {
  if (state !== 'below_target') return { up: 'Up', no_leader: 'No leader' }[state] ?? state;
  const isDown = id => lastOverview.nodes?.some(({ node }) => node.nodeId === id && !node.alive);
  const copies = replicas.filter(id => !isDown(id)).length;
  return copies < targetReplicas ? `${copies} of ${targetReplicas} copies` : 'Under-replicated';
}

const ids = new URLSearchParams(location.search).getAll('range'); // set by links in problem descriptions

// The table lists the ranges given in the URL, if there are any. Otherwise it lists the largest
// ranges or, if byKey is set, all ranges in key order.
let byKey = false;

const rangePager = pager($('#more'), () => loadRanges());
const loadRanges = poll(async () => {
  const { ranges = [], next } = await call('Cluster/Ranges', ids.length ? { rangeIds: ids } : byKey ? { page: rangePager.from, limit: pageSize } : { largest: topN });
  render($('#which'), ids.length ? 'affected by the problem' : byKey ? 'in key order' : 'largest first');
  render($('#ranges tbody'), ...ranges.slice(0, pageSize).map(r => el('tr', { 'data-id': r.rangeId },
    el('td', {}, r.rangeId), el('td', {}, owner(r)), el('td', { class: 'wide mono' }, el('bdi', {}, describeSpan(r))), el('td', { class: r.state === 'up' ? '' : 'fail' }, describeRangeState(r)),
    el('td', { class: 'n' }, +r.leader ? formatBytes(r.bytes) : '–'), el('td', { class: 'n wide' }, +r.leader ? int(r.opsPerS ?? 0) : '–'), el('td', { class: 'n' }, +r.leader ? r.leader : '–'), el('td', { class: 'n wide' }, (r.replicas ?? []).join(', ')))));
  rangePager.show(next);
  $('#order').hidden = ids.length > 0 || !byKey && ranges.length < topN;
  render($('#order'), byKey ? 'Show the largest' : 'Show all');
});
$('#order').addEventListener('click', () => { byKey = !byKey; rangePager.restart(); loadRanges(); });

listKeyspaces($('#keyspace'), 'default');

$('#who').addEventListener('submit', async e => {
  e.preventDefault();
  const target = $('#owner');
  try {
    const { ranges: [r] } = await call('Cluster/Ranges', { keyspace: $('#keyspace').value, key: toBase64($('#key').value) });
    render(target, el('p', {}, 'The key is in range ', el('b', {}, r.rangeId), ', which holds ', el('bdi', { class: 'mono' }, describeSpan(r)), +r.leader ? `. Its leader is node ${r.leader}.` : '. It has no leader.'),
      el('ul', {}, ...(r.why ?? []).map(w => el('li', {}, sentence(w)))));
  } catch (e) {
    if (!(e instanceof Failure)) throw e;
    render(target, el('p', { class: 'fail' }, e.message));
  }
});
