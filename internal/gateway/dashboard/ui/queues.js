// The queues page lists the queues by name, with their numbers of jobs in each state.
import { call, poll, overview, Failure } from './api.js';
import { backlogOf, countStates, formatCount } from './backlog.js';
import { states } from './events.js';
import { groupURL, queueGroup, queueLink } from './links.js';
import { splitPage, pager } from './pages.js';
import { hiddenNote } from './permissions.js';
import { $, el, render, plural } from './words.js';

// Each queue takes several calls, so a page is short.
const queuesPerPage = 20;

// columns maps each state to the classes of its cell.
const columns = { pending: 'wide', ready: '', running: '', snoozed: 'wide', backoff: 'late', dead: 'fail' };

let names = [];
const cells = new Map(); // by queue

poll(overview);

async function readCells(queue) {
  const { partitions = [] } = await call('Groups/Describe', { topic: queue, group: queueGroup });
  const backlog = await backlogOf(queue, queueGroup, partitions);
  const counts = await countStates(queue, queueGroup, partitions, backlog);
  const worst = Object.keys(states).find(s => partitions.some(p => p.state === s));
  const [state, blocked] = states[worst] ?? ['Unknown', false];
  const countCell = ([jobs, classes]) => el('td', { class: 'n ' + classes }, counts[jobs]?.count
    ? el('a', { href: groupURL(queue, queueGroup, { jobs }) }, formatCount(counts[jobs]))
    : el('span', { class: 'quiet' }, formatCount(counts[jobs])));
  return [el('td', { class: blocked && backlog.count ? 'wide late' : 'wide' }, state), ...Object.entries(columns).map(countCell)];
}

const noteCells = text => [el('td', { class: 'quiet', colspan: 7 }, text)];

function show() {
  const cellsOf = name => (cells.get(name) ?? noteCells('Counting…')).map(cell => cell.cloneNode(true));
  render($('#queues'), ...names.map(name => el('tr', { 'data-id': name }, el('td', { class: 'name' }, queueLink(name)), ...cellsOf(name))));
}

// One unavailable queue must not hide the others.
const loadCounts = poll(() => Promise.all(names.map(async name => {
  try {
    cells.set(name, await readCells(name));
  } catch (e) {
    if (!(e instanceof Failure)) throw e;
    cells.set(name, noteCells(e.message));
  }
  show();
})), { scanNote: $('#counts-time') });

const pages = pager($('#more'), () => loadNames());
const loadNames = poll(async () => {
  const contains = $('#find').value.trim();
  const { topics = [], total = 0 } = await call('Events/ListTopics', { withGroup: queueGroup, contains, after: pages.from, limit: queuesPerPage + 1 });
  const [shown, next] = splitPage(topics.map(t => t.name), name => name, queuesPerPage);
  const changed = JSON.stringify(shown) !== JSON.stringify(names);
  names = shown;
  pages.show(next);
  const all = total ? plural(total, 'queue') : await hiddenNote('queue') || 'There are no queues yet. Your program creates one when it first enqueues a task or a workflow.';
  render($('#count'), contains ? plural(total, 'match', 'matches') : all);
  show();
  if (changed) loadCounts();
});

$('#find').addEventListener('input', () => {
  pages.restart();
  loadNames();
});
