// The keys page. It shows the value and version history of a key, next to a key browser that treats
// "/" as a folder separator.
import { call, poll, overview } from './api.js';
import { prettyJSON } from './events.js';
import { listKeyspaces } from './pages.js';
import { $, el, svg, render, int, plural, formatBytes, formatDate, parseTime, formatExact, decodeBytes, toBase64, printable, now, pageURL, DAY } from './words.js';

// Keys are byte strings. In this file and in the page's URL, each character of a key represents one
// byte.
const parameters = new URLSearchParams(location.search), keyspace = parameters.get('keyspace') || 'default';
const key = parameters.get('key') ?? '', folder = parameters.get('in') ?? key.slice(0, key.lastIndexOf('/') + 1);
const text = bytes => decodeBytes(btoa(bytes));

// The page shows the current keys or, with the parameter "at", the keys at a past time or revision.
// A revision is a timestamp: milliseconds in the high bits and a logical counter in the low 18
// bits.
const logicalBits = 18n, atParam = (parameters.get('at') ?? '').trim(), isRevision = /^\d{15,19}$/.test(atParam);
const asOfMs = isRevision ? Number(BigInt(atParam) >> logicalBits) : parseTime(atParam), historical = asOfMs < now();
const revision = !historical ? undefined : isRevision ? atParam : String((BigInt(asOfMs) + 1n << logicalBits) - 1n);
const keysURL = more => pageURL('/ui/keys', { keyspace, ...(historical && { at: atParam }), ...more });

// pageSize is the number of entries in the key browser, and maxVersions the number of versions of a
// key that the page fetches.
const pageSize = 40, maxVersions = 20, maxValueBytes = 64 << 10;

const parts = folder.split('/').slice(0, -1);
render($('#crumbs'), el('a', { href: keysURL({}) }, printable(keyspace)), ' / ', ...parts.flatMap((p, i) => [el('a', { href: keysURL({ in: parts.slice(0, i + 1).join('/') + '/' }) }, el('bdi', {}, text(p))), ' / ']));
render($('#name'), key ? text(key.slice(folder.length)) || text(key) : parts.length ? text(parts.at(-1)) + '/' : 'Keys');
document.title = `${text(key || folder) || 'Keys'} · Almanac`;

poll(overview);

listKeyspaces($('#keyspace'), keyspace);
$('#at').value = atParam;
if (atParam && !historical && Number.isNaN(asOfMs)) $('#at').setCustomValidity('Enter a time in the format 2026-12-24 18:00, or a revision');
$('#at').reportValidity();
$('#at').addEventListener('input', e => e.target.setCustomValidity(''));
$('#open').addEventListener('submit', e => { // changing only the time keeps the same key open
  e.preventDefault();
  const to = $('#keyspace').value, same = to === keyspace && { ...(parameters.has('in') && { in: folder }), ...(key && { key }) };
  location.href = pageURL('/ui/keys', { keyspace: to, ...($('#at').value.trim() && { at: $('#at').value.trim() }), ...same });
});

const written = kv => Number(BigInt(kv.modRevision) >> logicalBits);
const formatTimestamp = ms => (Math.floor(ms / DAY) === Math.floor(now() / DAY) ? '' : formatDate(ms) + ' ') + formatExact(ms);

// prefixEnd returns the smallest key that sorts after all keys with the given prefix, or an empty
// string if there is no such key.
function prefixEnd(prefix) {
  const full = prefix.replace(/\xff+$/, '');
  return full && full.slice(0, -1) + String.fromCharCode(full.charCodeAt(full.length - 1) + 1);
}

// entries returns one page of the keys and subfolders in the current folder, starting at the key
// from. It seeks past the contents of each subfolder, so their size does not matter, and it makes
// at most 10 requests.
async function entries(from) {
  const list = [], end = btoa(prefixEnd(folder));
  for (let requests = 0; requests < 10; requests++) {
    const { kvs = [], more } = await call('KV/Range', { keyspace, key: btoa(from), ...(end ? { end } : { toEnd: true }), limit: pageSize + 1, keysOnly: true, revision });
    for (const kv of kvs) {
      const name = atob(kv.key), folderEnd = name.indexOf('/', folder.length) + 1, entry = folderEnd && folderEnd < name.length ? name.slice(0, folderEnd) : name;
      if (entry === list.at(-1)?.name) continue;
      if (list.length === pageSize) return { list, next: name };
      list.push({ name: entry, isFolder: entry !== name, kv });
    }
    if (!more) return { list };
    const last = list.at(-1);
    from = last.isFolder ? prefixEnd(last.name) : atob(kvs.at(-1).key) + '\0';
    if (!from) return { list };
  }
  return { list, next: from };
}

let start = folder, next = null;
const loadKeys = poll(async () => {
  const found = await entries(start);
  next = found.next;
  render($('#t-under'), folder ? 'In ' + text(folder) : 'All keys');
  render($('#keys'), ...found.list.map(e => el('tr', { 'data-id': e.name, 'aria-current': e.name === key && 'true' },
    el('td', {}, el('a', { href: keysURL(e.isFolder ? { in: e.name } : { key: e.name }) }, el('bdi', {}, text(e.name.slice(folder.length)) || text(e.name)))),
    el('td', { class: 'n' + (e.isFolder ? ' quiet' : '') }, e.isFolder ? 'folder' : formatTimestamp(written(e.kv))))));
  if (!found.list.length) render($('#keys'), el('tr', {}, el('td', { colspan: 2, class: 'quiet' }, 'There are no keys. Write one: almanac kv put users/ada 100')));
  $('#next').hidden = !next && start === folder;
  render($('#next'), next ? `Next ${pageSize}` : 'First');
});
$('#next').addEventListener('click', () => { start = next ?? folder; loadKeys(); });
$('#go').addEventListener('submit', e => {
  e.preventDefault();
  const to = atob(toBase64($('#from').value.trim()));
  if (to) location.href = keysURL(to.endsWith('/') ? { in: to } : { key: to });
});

// ---- Key history -----------------------------------------------------------------------------------------------------

let versions = [], older = 1, newer = 0, truncationNote = '';

if (key) poll(async () => {
  const { versions: list = [], more, completeSince = 0 } = await call('KV/History', { keyspace, key: btoa(key), limit: maxVersions, beforeRevision: historical ? String(BigInt(revision) + 1n) : undefined });
  $('#found').hidden = !list.length;
  $('#hint').hidden = !!list.length;
  if (!list.length) { render($('#hint'), 'There is no such key.'); versions = []; return; }
  if (list[0].revision === versions[0]?.revision) return;
  truncationNote = more ? `The last ${int(maxVersions)} versions are shown.` : +completeSince && +list.at(-1).kv?.version !== 1 ? 'Older versions are no longer retained.' : '';
  [versions, older, newer] = [list, Math.min(1, list.length - 1), 0];
  show();
});

// show renders the version table and the diff between the two selected versions.
function show() {
  const a = versions[Math.max(older, newer)], b = versions[Math.min(older, newer)], lines = v => v.deleted ? [] : prettyJSON(decodeBytes(v.kv.value, maxValueBytes)).split('\n').slice(0, 500);
  const latest = versions[0], when = v => formatTimestamp(+v.writtenMs);
  render($('#about'), latest.deleted ? `Deleted ${when(latest)} UTC.` : `Written ${plural(+latest.kv.version, 'time')} since ${formatTimestamp(Number(BigInt(latest.kv.createRevision) >> logicalBits))} UTC.`);
  render($('#what'), a === b ? when(b) : `From ${when(a)} to ${when(b)}`);
  render($('.diff'), ...(a === b ? lines(b).map(l => [' ', l]) : diff(lines(a), lines(b))).map(([sign, l]) => {
    const words = l.trimStart();
    return el('span', { class: sign === '+' && 'new' }, sign + ' ' + l.slice(0, l.length - words.length), sign === ' ' ? words : el(sign === '+' ? 'ins' : 'del', {}, words));
  }));
  drawHistory();
  const radio = (name, i, on) => { const r = el('input', { type: 'radio', name, value: i, 'aria-label': `${name} ${when(versions[i])}` }); r.checked = on; return r; };
  $('#versions').replaceChildren(...versions.map((v, i) => el('tr', {}, el('td', {}, radio('from', i, i === older)), el('td', {}, radio('to', i, i === newer)),
    el('td', { class: 'when' }, when(v)), el('td', {}, summarizeChange(v, versions[i + 1])), el('td', { class: 'n wide mono quiet' }, v.revision))));
  render($('#older'), truncationNote);
}
$('#versions').addEventListener('change', e => {
  if (e.target.name === 'from') older = +e.target.value; else newer = +e.target.value;
  const { name, value } = e.target;
  show();
  $(`#versions input[name=${name}][value="${value}"]`).focus();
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
  if (!before) return '';
  const [a, b] = [before, v].map(u => fields(u.kv.value)), word = x => x === undefined ? 'none' : short(typeof x === 'string' ? x : JSON.stringify(x));
  if (!a || !b) return v.kv.value === before.kv.value ? 'unchanged' : `${formatBytes(bytes(before))} → ${formatBytes(bytes(v))}`;
  const names = [...new Set([...Object.keys(a), ...Object.keys(b)])].filter(n => JSON.stringify(a[n]) !== JSON.stringify(b[n]));
  return names.slice(0, 3).map(n => `${short(n)} ${word(a[n])} → ${word(b[n])}`).join(', ') + (names.length > 3 ? `, and ${names.length - 3} more` : '') || 'unchanged';
}
const bytes = v => atob(v.kv.value ?? '').length, short = text => printable(text.length > 24 ? text.slice(0, 23) + '…' : text);

// fields parses a value as a JSON object. It returns undefined if the value is not one.
function fields(value) {
  try {
    const v = JSON.parse(decodeBytes(value, maxValueBytes));
    return v && typeof v === 'object' && !Array.isArray(v) ? v : undefined;
  } catch { return undefined; }
}

// diff compares two arrays of lines by their longest common subsequence. It returns [sign, line]
// pairs, where the sign is ' ' for a common line, '−' for a line only in p and '+' for one only in
// q.
function diff(p, q) {
  const lcs = Array.from({ length: p.length + 1 }, () => new Uint16Array(q.length + 1)), out = [];
  for (let i = p.length - 1; i >= 0; i--) for (let j = q.length - 1; j >= 0; j--) lcs[i][j] = p[i] === q[j] ? lcs[i + 1][j + 1] + 1 : Math.max(lcs[i + 1][j], lcs[i][j + 1]);
  for (let i = 0, j = 0; i < p.length || j < q.length;) {
    if (i < p.length && j < q.length && p[i] === q[j]) { out.push([' ', p[i++]]); j++; }
    else if (j === q.length || i < p.length && lcs[i + 1][j] >= lcs[i][j + 1]) out.push(['−', p[i++]]);
    else out.push(['+', q[j++]]);
  }
  return out;
}
