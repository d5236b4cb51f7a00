// The keys page. It shows the value and version history of a key, next to a list of the keys with a
// prefix, which treats "/" as a folder separator. Keys are the byte strings of keynames.js.
import { call, poll, overview } from './api.js';
import { diffView, valueView } from './diff.js';
import { createKey, deleteKey, editKey } from './keyedit.js';
import { keyInput, keyParameter, keysURL, keyText, parseKey, prefixEnd } from './keynames.js';
import { listKeyspaces } from './pages.js';
import { mayOnKey, readablePrefixes } from './permissions.js';
import { $, clip, el, svg, render, plural, formatBytes, formatTimestamp, parseJSON, parseTime, printable, now, toText } from './words.js';

const parameters = new URLSearchParams(location.search), keyspace = parameters.get('keyspace') || 'default';
const folderOf = name => name.slice(0, name.lastIndexOf('/') + 1);
const key = keyParameter('key') ?? '', prefix = keyParameter('in') ?? folderOf(key), folder = folderOf(prefix);
const pageStart = keyParameter('from');

// The page shows the current keys or, with the parameter "at", the keys at a past time or revision.
// A revision is a timestamp: milliseconds in the high bits and a logical counter in the low 18
// bits.
const logicalBits = 18n, atParam = (parameters.get('at') ?? '').trim(), isRevision = /^\d{15,19}$/.test(atParam);
const asOfMs = isRevision ? Number(BigInt(atParam) >> logicalBits) : parseTime(atParam), historical = asOfMs < now();
const revision = !historical ? undefined : isRevision ? atParam : String((BigInt(asOfMs) + 1n << logicalBits) - 1n);
const urlOf = more => keysURL({ keyspace, at: historical ? atParam : undefined, ...more });

// pageSize is the number of entries in the list of keys, and versionsPerPage the number of versions of a
// key that the page fetches at once.
const pageSize = 40, versionsPerPage = 20, maxCrumbs = 8, maxNameLength = 100;

// inFolder returns the display name of a key, without the folder that the page already shows.
const inFolder = name => keyText((name.startsWith(folder) && name.slice(folder.length)) || name);

function showHeading() {
  const parts = folder.split('/').slice(0, -1);
  const crumbs = parts.map((part, i) => el('a', { href: urlOf({ prefix: parts.slice(0, i + 1).join('/') + '/' }) }, el('bdi', {}, clip(keyText(part), 40))));
  const shown = [el('a', { href: urlOf({}) }, printable(keyspace)), ...(crumbs.length > maxCrumbs ? ['…'] : []), ...crumbs.slice(-maxCrumbs)];
  render($('#crumbs'), ...shown.flatMap(crumb => [crumb, ' / ']));
  render($('#name'), key ? clip(inFolder(key), maxNameLength) : 'Keys');
  render($('#t-under'), prefix ? 'Keys that start with ' : 'All keys', el('bdi', { class: 'mono' }, clip(keyText(prefix), maxNameLength)));
  if (key) render($('#hint')); // It asks to select a key.
  $('#whole-key').hidden = keyText(key).length <= 40;
  render($('#whole-key pre'), keyText(key));
  document.title = `${clip(keyText(key || prefix), maxNameLength) || 'Keys'} · Almanac`;
}
showHeading();

poll(overview);

listKeyspaces($('#keyspace'), keyspace);
$('#at').value = atParam;
if (atParam && !historical && Number.isNaN(asOfMs)) $('#at').setCustomValidity('Enter a time in the format 2026-12-24 18:00, or a revision');
$('#at').reportValidity();
$('#at').addEventListener('input', e => e.target.setCustomValidity(''));
$('#open').addEventListener('submit', e => { // changing only the time keeps the same key open
  e.preventDefault();
  const to = $('#keyspace').value, same = to === keyspace && { prefix, key: key || undefined };
  location.href = keysURL({ keyspace: to, at: $('#at').value.trim() || undefined, ...same });
});

const timeOf = revision => formatTimestamp(Number(BigInt(revision) >> logicalBits));

// ---- The list of keys ------------------------------------------------------------------------------------------------

// entries returns one page of the keys and subfolders with the prefix, starting at the key from. It
// seeks past the contents of each subfolder, so their size does not matter, and it makes at most 10
// requests.
async function entries(from) {
  const list = [], end = btoa(prefixEnd(prefix));
  for (let requests = 0; requests < 10; requests++) {
    const { kvs = [], more } = await call('KV/Range', { keyspace, key: btoa(from), ...(end ? { end } : { toEnd: true }), limit: pageSize + 1, keysOnly: true, revision });
    for (const kv of kvs) {
      const whole = atob(kv.key), folderEnd = whole.indexOf('/', prefix.length) + 1;
      const isFolder = folderEnd > 0, name = isFolder ? whole.slice(0, folderEnd) : whole;
      if (name === list.at(-1)?.name) continue;
      if (list.length === pageSize) return { list, next: whole };
      list.push({ name, isFolder, kv });
    }
    if (!more) return { list };
    const last = list.at(-1);
    from = last.isFolder ? prefixEnd(last.name) : last.name + '\0';
  }
  return { list, next: from };
}

function entryRow({ name, isFolder, kv }) {
  const href = urlOf(isFolder ? { prefix: name } : { prefix, from: pageStart, key: name });
  return el('tr', { 'data-id': name, 'aria-current': !isFolder && name === key && 'true' },
    el('td', {}, el('a', { href, title: keyText(name) }, el('bdi', {}, inFolder(name)))),
    el('td', { class: 'n quiet' }, isFolder ? 'folder' : timeOf(kv.modRevision).slice(0, -'.000'.length)));
}

function describeEmptyList() {
  if (pageStart) return 'There are no further keys.';
  return prefix ? 'No key starts with this prefix.' : 'There are no keys.';
}

// grantedEntries returns the prefixes of the user's grants, if that user may not list all keys.
async function grantedEntries() {
  if (prefix || await mayOnKey('read', keyspace, '', true)) return undefined;
  const list = (await readablePrefixes(keyspace)).map(name => ({ name, isFolder: true }));
  return list.length ? { list } : undefined;
}

const loadKeys = poll(async () => {
  const { list, next } = await grantedEntries() ?? await entries(pageStart ?? prefix);
  render($('#keys'), ...list.length ? list.map(entryRow) : [el('tr', {}, el('td', { colspan: 2, class: 'quiet' }, describeEmptyList()))]);
  const pageLink = (id, text, from) => el('a', { id, 'data-id': id, href: urlOf({ prefix, from, key: key || undefined }) }, text);
  render($('#key-pages'), pageStart ? pageLink('first', 'First page') : '', next ? pageLink('next', 'Next page', next) : '');
});

// The page lists the keys that start with the text, and also opens the key that equals it.
$('#from').value = prefix === folder ? '' : keyInput(prefix);
$('#go').addEventListener('submit', async e => {
  e.preventDefault();
  const wanted = parseKey($('#from').value);
  const { kvs } = await call('KV/Range', { keyspace, key: btoa(wanted), keysOnly: true, revision }).catch(() => ({})); // The next page reports a failure.
  location.href = urlOf({ prefix: wanted, key: kvs && wanted });
});

// ---- Key history -----------------------------------------------------------------------------------------------------

let versions = []; // the newest first
let older = 0, newer = 0; // the indexes of the versions that are compared

// readVersions returns one page of versions. The oldest has the field next: 'more', 'collected' or undefined.
async function readVersions(beforeRevision) {
  const { versions: list = [], more, completeSince = 0 } = await call('KV/History', { keyspace, key: btoa(key), limit: versionsPerPage, beforeRevision });
  if (list.length && +completeSince && +list.at(-1).kv?.version !== 1) list.at(-1).next = 'collected';
  if (more) list.at(-1).next = 'more';
  return list;
}

// isCurrent reports whether the newest version is still the one on the page, without loading its value.
async function isCurrent() {
  if (!versions[0]?.kv) return false;
  const { kvs = [] } = await call('KV/Range', { keyspace, key: btoa(key), keysOnly: true, revision });
  return kvs[0]?.modRevision === versions[0].revision;
}

let wantsOlder = false;

const loadVersions = poll(async () => {
  if (!key) return;
  if (!await isCurrent()) {
    const list = await readVersions(historical ? String(BigInt(revision) + 1n) : undefined);
    if (!list.length || list[0].revision !== versions[0]?.revision) {
      versions = list;
      newer = 0;
      older = Math.min(1, list.length - 1);
      showVersions();
    }
  }
  if (wantsOlder && versions.length) {
    const oldest = versions.at(-1);
    versions.push(...await readVersions(oldest.revision));
    oldest.next = 'collected'; // This matters only if the versions have been collected meanwhile.
    wantsOlder = false;
    showVersions();
  }
});

const when = v => formatTimestamp(+v.writtenMs);
const valueOf = v => v.kv?.value ?? '';
const sizeOf = v => atob(valueOf(v)).length;

function describeKey({ deleted, kv, ...version }) {
  if (deleted) return `Deleted ${when(version)} UTC.`;
  const lease = kv.lease ? ` It is deleted when its lease ${kv.lease} ends.` : '';
  return `Written ${plural(+kv.version, 'time')} since ${timeOf(kv.createRevision)} UTC. Revision ${kv.modRevision}.${lease}`;
}

function showVersions() {
  $('#found').hidden = !versions.length;
  $('#hint').hidden = versions.length > 0;
  offerChanges();
  render($('#about'), versions.length ? describeKey(versions[0]) : '');
  if (!versions.length) {
    render($('#hint'), 'There is no such key. ', el('a', { href: urlOf({ prefix: key }) }, 'List the keys that start with it'));
    return;
  }
  const radio = (name, i, selected) => el('input', { type: 'radio', name, value: i, checked: i === selected && '', 'aria-label': `${name} ${when(versions[i])}` });
  $('#versions').replaceChildren(...versions.map((v, i) => el('tr', {}, el('td', {}, radio('from', i, older)), el('td', {}, radio('to', i, newer)),
    el('td', { class: 'when' }, when(v)), el('td', {}, summarizeChange(v, versions[i + 1])), el('td', { class: 'n wide mono quiet' }, v.revision))));
  $('#older').hidden = versions.at(-1).next !== 'more';
  $('#collected').hidden = versions.at(-1).next !== 'collected';
  showValue();
}

function describeValue(v) {
  if (v.deleted) return 'deleted';
  const size = sizeOf(v);
  return plural(size, 'byte') + (toText(Uint8Array.fromBase64(valueOf(v))) === undefined ? ', not text' : '');
}

// showValue shows the difference between the two selected versions, or the value if they are the same.
function showValue() {
  const a = versions[Math.max(older, newer)], b = versions[Math.min(older, newer)];
  render($('#what'), a === b ? when(b) : `From ${when(a)} to ${when(b)}`);
  render($('#size'), a === b ? describeValue(b) : `${describeValue(a)} → ${describeValue(b)}`);
  $('#value').replaceChildren(...a === b ? valueView(valueOf(b)) : diffView(valueOf(a), valueOf(b)));
  $('#download').hidden = !b.kv;
  URL.revokeObjectURL($('#download').href);
  $('#download').href = URL.createObjectURL(new Blob([Uint8Array.fromBase64(valueOf(b))], { type: 'application/octet-stream' }));
  drawHistory();
}

$('#versions').addEventListener('change', e => {
  if (e.target.name === 'from') older = +e.target.value; else newer = +e.target.value;
  showValue();
});

$('#older').addEventListener('click', () => {
  wantsOlder = true;
  loadVersions();
});

// drawHistory draws the key's writes on a time axis that ends at the time being viewed. It outlines
// the two versions that are being compared.
function drawHistory() {
  const target = $('#line'), W = target.clientWidth, from = +versions.at(-1).writtenMs, to = historical ? asOfMs : now(), x = ms => 4 + (ms - from) / Math.max(to - from, 1) * (W - 8);
  target.hidden = versions.length < 2;
  if (target.hidden) return;
  const bar = (v, attrs) => svg('rect', { x: x(+v.writtenMs) - 1.5, y: 16, width: 3, height: 24, ...attrs }), frame = v => svg('rect', { class: 'mark', x: x(+v.writtenMs) - 4, y: 12, width: 8, height: 32 });
  render(target, svg('svg', { width: W, height: 60, 'aria-hidden': 'true' }, svg('rect', { class: 'then', y: 16, width: W, height: 24 }),
    ...versions.map(v => bar(v, { class: v.deleted ? 'gone' : 'bar-past' })), ...[...new Set([older, newer])].map(i => frame(versions[i])),
    svg('text', { y: 56 }, formatTimestamp(from)), svg('text', { class: 'strong', x: W, y: 8, 'text-anchor': 'end' }, historical ? formatTimestamp(asOfMs) : 'now')));
}
new ResizeObserver(() => versions.length && drawHistory()).observe($('#found'));

// summarizeChange describes in a few words how a version differs from the previous one.
function summarizeChange(v, before) {
  if (v.deleted) return 'deleted';
  if (+v.kv.version === 1) return 'created';
  if (!before?.kv) return '';
  if (valueOf(v) === valueOf(before)) return v.kv.lease === before.kv.lease ? 'unchanged' : 'lease changed';
  const [a, b] = [before, v].map(fieldsOf);
  const names = a && b ? [...new Set([...a.keys(), ...b.keys()])].filter(name => a.get(name) !== b.get(name)) : [];
  if (!names.length) return `changed, ${formatBytes(sizeOf(before))} → ${formatBytes(sizeOf(v))}`;
  const short = (text = 'none') => printable(clip(text, 24));
  const changes = names.slice(0, 3).map(name => short(a.get(name)) === short(b.get(name)) ? `${short(name)} changed` : `${short(name)} ${short(a.get(name))} → ${short(b.get(name))}`);
  return changes.join(', ') + (names.length > 3 ? `, and ${names.length - 3} more` : '');
}

// fieldsOf maps the fields of a JSON object to their JSON texts. It returns undefined for other values.
function fieldsOf(version) {
  try {
    const object = parseJSON(valueOf(version));
    return Object.getPrototypeOf(object) === Object.prototype ? new Map(Object.entries(object).map(([name, value]) => [name, JSON.stringify(value)])) : undefined;
  } catch {
    return undefined;
  }
}

// ---- Changes ---------------------------------------------------------------------------------------------------------

function refresh() {
  loadKeys();
  loadVersions();
}

// The past cannot be changed. A user who may write only a missing key can create it on its own page.
const offerChanges = poll(async () => {
  if (historical) return;
  const [mayWriteKey, mayWriteAll] = await Promise.all([key && mayOnKey('write', keyspace, key), mayOnKey('write', keyspace, prefix, true)]);
  const exists = !!versions[0]?.kv;
  $('#edit').hidden = $('#delete').hidden = !(mayWriteKey && exists);
  $('#create').hidden = !mayWriteAll && (!mayWriteKey || exists);
  $('#changes').hidden = !mayWriteKey && !mayWriteAll;
});

$('#create').addEventListener('click', () => createKey(keyspace, key && !versions[0]?.kv ? key : prefix, created => { location.href = urlOf({ key: created }); }));
$('#edit').addEventListener('click', () => editKey(keyspace, versions[0].kv, refresh));
$('#delete').addEventListener('click', () => deleteKey(keyspace, versions[0].kv, refresh));
