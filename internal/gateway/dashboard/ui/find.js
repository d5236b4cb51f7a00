// The page behind the search box. Each kind of result has its own search, so a slow or failed one
// hides no other. A search returns these optional fields:
//
//   rows      the rows of its table
//   more      a note that there are further results
//   exact     the URL of a result that equals the text
//   omitted   sentences about what it could not search
import { call, poll, overview, Failure } from './api.js';
import { keysURL, keyText, parseKey, prefixEnd } from './keynames.js';
import { groupURL, jobURL, link, queueGroup, queueLink } from './links.js';
import { describeUnavailable, walkTopics } from './pages.js';
import { may } from './permissions.js';
import { findJobs, statusBadge } from './record.js';
import { scheduleRow } from './schedules.js';
import { $, clip, el, render, formatUTC, pageURL, plural, printable } from './words.js';

const maxRows = 20, maxRowsPerPlace = 5, maxKeyspaces = 50, maxTopics = 1000;

const text = (new URLSearchParams(location.search).get('q') ?? '').trim();
const row = (...cells) => el('tr', {}, ...cells.map(cell => el('td', {}, cell)));

// jobsInQueue can return no rows, because a job may have been deleted since it was located.
async function jobsInQueue(queue) {
  const jobs = await findJobs(queue, queueGroup, text);
  const rows = jobs.slice(0, maxRowsPerPlace).map(job => el('tr', {},
    el('td', {}, link(jobURL(queue, queueGroup, job), text)),
    el('td', {}, queueLink(queue)),
    el('td', {}, job.status ? statusBadge(job) : el('span', { class: 'quiet' }, 'under another key')),
    el('td', { class: 'wide quiet' }, formatUTC(job.handle.dueMs))));
  if (jobs.length > maxRowsPerPlace) rows.push(row(link(groupURL(queue, queueGroup, { search: text }), 'Further jobs with this ID'), queueLink(queue)));
  return { rows, exact: jobs.length ? jobURL(queue, queueGroup, jobs[0]) : undefined };
}

async function searchJobs() {
  const { items, unavailable } = await walkTopics('Jobs/Locate', { messageId: text, group: queueGroup }, 'topics', maxRows);
  const found = await Promise.all(items.slice(0, maxRows).map(queue => orOmitted(jobsInQueue(queue), `Queue ${printable(queue)}`)));
  return {
    ...merge(found, describeUnavailable(unavailable, 'queue')),
    more: items.length > maxRows && `only the first ${maxRows} queues with this ID; search for it on the page of its queue`,
  };
}

async function searchTopics() {
  const list = withGroup => call('Events/ListTopics', { contains: text, withGroup, limit: maxTopics });
  const [{ topics = [], total = 0 }, { topics: queues = [] }] = await Promise.all([list(), list(queueGroup)]);
  const closest = topics.toSorted((a, b) => a.name.length - b.name.length).slice(0, maxRows);
  const isQueue = name => queues.some(queue => queue.name === name);
  const urlOf = name => isQueue(name) ? groupURL(name, queueGroup) : pageURL('/ui/topic', { name });
  return {
    rows: closest.map(({ name }) => row(link(urlOf(name), name), isQueue(name) ? 'Queue' : 'Topic')),
    more: total > maxRows && `${maxRows} of ${plural(total, 'match', 'matches')}`,
    exact: topics.some(({ name }) => name === text) ? urlOf(text) : undefined,
  };
}

async function searchSchedules() {
  const { items, unavailable } = await walkTopics('Schedules/ListAll', { contains: text, limit: maxRows + 1 }, 'schedules', maxRows);
  return {
    rows: items.slice(0, maxRows).map(s => scheduleRow(s.schedule, s.topic)),
    more: items.length > maxRows && link(pageURL('/ui/schedules', { contains: text }), 'Show all matches'),
    omitted: [unavailable.length && 'The schedules of ' + describeUnavailable(unavailable)],
  };
}

const unlessDenied = response => response.catch(e => {
  if (e.reason === 'permission_denied') return null;
  throw e;
});

async function keysIn(keyspace) {
  const prefix = parseKey(text), end = prefixEnd(prefix), request = { keyspace, key: btoa(prefix), keysOnly: true };
  const all = await unlessDenied(call('KV/Range', { ...request, ...(end ? { end: btoa(end) } : { toEnd: true }), limit: maxRowsPerPlace }));
  const { kvs = [], more } = all ?? await unlessDenied(call('KV/Range', request)) ?? {}; // A grant may cover only this key.
  const keys = kvs.map(kv => atob(kv.key));
  const rows = keys.map(key => row(link(keysURL({ keyspace, key }), clip(keyText(key), 200)), printable(keyspace)));
  if (more) rows.push(row(link(keysURL({ keyspace, prefix }), 'All keys with this prefix'), printable(keyspace)));
  return {
    rows,
    exact: keys[0] === prefix ? keysURL({ keyspace, key: prefix }) : undefined,
    omitted: [!all && `You may not read all keys with this prefix in keyspace ${printable(keyspace)}.`],
  };
}

async function searchKeys() {
  const { keyspaces = [], total = 0 } = await call('Keyspaces/List', { limit: maxKeyspaces });
  const names = keyspaces.map(({ name }) => name).filter(name => name !== 'system'); // No client may read the catalogue.
  const found = await Promise.all(names.map(name => orOmitted(keysIn(name), `Keyspace ${printable(name)}`)));
  return merge(found, total > maxKeyspaces && `Only the first ${maxKeyspaces} of ${plural(total, 'keyspace')} were searched.`);
}

// orOmitted turns the failure of a search into a sentence about its subject.
const orOmitted = (search, subject) => search.catch(e => {
  if (!(e instanceof Failure)) throw e;
  return { omitted: [`${subject} could not be searched. ${e.message}`] };
});

const merge = (results, ...omitted) => ({
  rows: results.flatMap(result => result.rows ?? []),
  exact: results.find(result => result.exact)?.exact,
  omitted: [...omitted, ...results.flatMap(result => result.omitted ?? [])].filter(Boolean),
});

async function show(id, subject, search) {
  const result = await orOmitted(search(), subject), section = $('#' + id);
  section.hidden = !result.rows?.length;
  render($('tbody', section), ...result.rows ?? []);
  render($('.over p', section), result.more || '');
  return result;
}

async function search() {
  const quoted = el('bdi', { class: 'mono' }, clip(printable(text), 200));
  render($('#about'), 'Searching for ', quoted.cloneNode(true), '…');
  const { rows, exact, omitted } = merge(await Promise.all([
    show('jobs', 'The queues', searchJobs), show('topics', 'The names of topics', searchTopics),
    show('schedules', 'The schedules', searchSchedules), show('found-keys', 'The keys', searchKeys)]));
  if (rows.length === 1 && exact && !omitted.length) {
    location.replace(exact);
    return;
  }
  $('#omissions').hidden = !omitted.length;
  render($('#omissions'), el('li', {}, el('b', {}, 'This search is incomplete.')), ...omitted.map(sentence => el('li', {}, sentence)));
  const seesAll = await may('inspect:*').catch(() => true); // The searches have reported that failure.
  render($('#about'), rows.length ? 'Results for ' : 'Nothing was found for ', quoted, '.',
    seesAll ? '' : ' Only the jobs and schedules that you may read were searched.',
    rows.length ? '' : ' A job needs its whole ID, and a key its beginning.');
}

document.title = `${clip(printable(text), 100) || 'Search'} · Almanac`;
$('#jump').value = text;
poll(overview);
if (text) search();
else render($('#about'), 'Enter the ID of a job or workflow, a part of the name of a queue, topic or schedule, or the beginning of a key.');
