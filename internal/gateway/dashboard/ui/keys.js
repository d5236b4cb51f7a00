// What is the value, and what was it? The keys beside it are listed like files in folders.
import { call, every, overview } from './api.js';
import { pretty } from './events.js';
import { offer } from './pages.js';
import { $, el, svg, fill, int, count, size, date, time, exact, read, write, visible, now, at, D } from './words.js';

// Keys are bytes. Here and in the page's address, each character of a key is one byte.
const parameters = new URLSearchParams(location.search), keyspace = parameters.get('keyspace') || 'default';
const key = parameters.get('key') ?? '', folder = parameters.get('in') ?? key.slice(0, key.lastIndexOf('/') + 1);
const text = bytes => read(btoa(bytes));

// The page shows keys as they are, or as they were at a time or a revision. A revision is a time, and a counter in its lower 18 bits.
const low = 18n, asked = (parameters.get('at') ?? '').trim(), isRevision = /^\d{15,19}$/.test(asked);
const then = isRevision ? Number(BigInt(asked) >> low) : time(asked), old = then < now();
const revision = !old ? undefined : isRevision ? asked : String((BigInt(then) + 1n << low) - 1n);
const here = more => at('/ui/keys', { keyspace, ...(old && { at: asked }), ...more });

// rows is how many entries the page lists, and versions how many versions of a key it compares.
const rows = 40, versions = 20, shown = 64 << 10;

const parts = folder.split('/').slice(0, -1);
fill($('#crumbs'), el('a', { href: here({}) }, visible(keyspace)), ' / ', ...parts.flatMap((p, i) => [el('a', { href: here({ in: parts.slice(0, i + 1).join('/') + '/' }) }, el('bdi', {}, text(p))), ' / ']));
fill($('#name'), key ? text(key.slice(folder.length)) || text(key) : parts.length ? text(parts.at(-1)) + '/' : 'Keys');
document.title = `${text(key || folder) || 'Keys'} · Almanac`;

every(overview);

offer($('#keyspace'), keyspace);
$('#at').value = asked;
if (asked && !old && Number.isNaN(then)) $('#at').setCustomValidity('Write a time like 2026-12-24 18:00, or a revision');
$('#at').reportValidity();
$('#at').addEventListener('input', e => e.target.setCustomValidity(''));
$('#open').addEventListener('submit', e => { // whoever looks at another time wants to see the same key
  e.preventDefault();
  const to = $('#keyspace').value, same = to === keyspace && { ...(parameters.has('in') && { in: folder }), ...(key && { key }) };
  location.href = at('/ui/keys', { keyspace: to, ...($('#at').value.trim() && { at: $('#at').value.trim() }), ...same });
});

const written = kv => Number(BigInt(kv.modRevision) >> low);
const moment = ms => (Math.floor(ms / D) === Math.floor(now() / D) ? '' : date(ms) + ' ') + exact(ms);

// behind returns the first bytes behind all that begin with these; empty if there are none.
function behind(prefix) {
  const full = prefix.replace(/\xff+$/, '');
  return full && full.slice(0, -1) + String.fromCharCode(full.charCodeAt(full.length - 1) + 1);
}

// entries returns keys and folders in the folder, from a key on. It skips what is in folders, so it takes a few requests however much that is.
async function entries(from) {
  const list = [], end = btoa(behind(folder));
  for (let asks = 0; asks < 10; asks++) {
    const { kvs = [], more } = await call('KV/Range', { keyspace, key: btoa(from), ...(end ? { end } : { toEnd: true }), limit: rows + 1, keysOnly: true, revision });
    for (const kv of kvs) {
      const name = atob(kv.key), cut = name.indexOf('/', folder.length) + 1, is = cut && cut < name.length ? name.slice(0, cut) : name;
      if (is === list.at(-1)?.name) continue;
      if (list.length === rows) return { list, next: name };
      list.push({ name: is, inside: is !== name, kv });
    }
    if (!more) return { list };
    const last = list.at(-1);
    from = last.inside ? behind(last.name) : atob(kvs.at(-1).key) + '\0';
    if (!from) return { list };
  }
  return { list, next: from };
}

let start = folder, next = null;
const loadKeys = every(async () => {
  const found = await entries(start);
  next = found.next;
  fill($('#t-under'), folder ? 'In ' + text(folder) : 'All keys');
  fill($('#keys'), ...found.list.map(e => el('tr', { 'data-id': e.name, 'aria-current': e.name === key && 'true' },
    el('td', {}, el('a', { href: here(e.inside ? { in: e.name } : { key: e.name }) }, el('bdi', {}, text(e.name.slice(folder.length)) || text(e.name)))),
    el('td', { class: 'n' + (e.inside ? ' quiet' : '') }, e.inside ? 'folder' : moment(written(e.kv))))));
  if (!found.list.length) fill($('#keys'), el('tr', {}, el('td', { colspan: 2, class: 'quiet' }, 'There is none. Write one: almanac kv put users/ada 100')));
  $('#next').hidden = !next && start === folder;
  fill($('#next'), next ? `Next ${rows}` : 'First');
});
$('#next').addEventListener('click', () => { start = next ?? folder; loadKeys(); });
$('#go').addEventListener('submit', e => {
  e.preventDefault();
  const to = atob(write($('#from').value.trim()));
  if (to) location.href = here(to.endsWith('/') ? { in: to } : { key: to });
});

// ---- The past of a key -----------------------------------------------------------------------------------------------

let past = [], older = 1, newer = 0, cut = '';

if (key) every(async () => {
  const { versions: list = [], more, completeSince = 0 } = await call('KV/History', { keyspace, key: btoa(key), limit: versions, beforeRevision: old ? String(BigInt(revision) + 1n) : undefined });
  $('#found').hidden = !list.length;
  $('#hint').hidden = !!list.length;
  if (!list.length) { fill($('#hint'), 'There is no such key.'); past = []; return; }
  if (list[0].revision === past[0]?.revision) return;
  cut = more ? `The last ${int(versions)} versions are shown.` : +completeSince && +list.at(-1).kv?.version !== 1 ? 'Older versions are not kept.' : '';
  [past, older, newer] = [list, Math.min(1, list.length - 1), 0];
  show();
});

function show() {
  const a = past[Math.max(older, newer)], b = past[Math.min(older, newer)], lines = v => v.deleted ? [] : pretty(read(v.kv.value, shown)).split('\n').slice(0, 500);
  const latest = past[0], when = v => moment(+v.writtenMs);
  fill($('#about'), latest.deleted ? `Deleted ${when(latest)} UTC.` : `Written ${count(+latest.kv.version, 'time')} since ${moment(Number(BigInt(latest.kv.createRevision) >> low))} UTC.`);
  fill($('#what'), a === b ? when(b) : `From ${when(a)} to ${when(b)}`);
  fill($('.diff'), ...(a === b ? lines(b).map(l => [' ', l]) : diff(lines(a), lines(b))).map(([sign, l]) => {
    const words = l.trimStart();
    return el('span', { class: sign === '+' && 'new' }, sign + ' ' + l.slice(0, l.length - words.length), sign === ' ' ? words : el(sign === '+' ? 'ins' : 'del', {}, words));
  }));
  line();
  const radio = (name, i, on) => { const r = el('input', { type: 'radio', name, value: i, 'aria-label': `${name} ${when(past[i])}` }); r.checked = on; return r; };
  $('#versions').replaceChildren(...past.map((v, i) => el('tr', {}, el('td', {}, radio('from', i, i === older)), el('td', {}, radio('to', i, i === newer)),
    el('td', { class: 'when' }, when(v)), el('td', {}, change(v, past[i + 1])), el('td', { class: 'n wide mono quiet' }, v.revision))));
  fill($('#older'), cut);
}
$('#versions').addEventListener('change', e => {
  if (e.target.name === 'from') older = +e.target.value; else newer = +e.target.value;
  const { name, value } = e.target;
  show();
  $(`#versions input[name=${name}][value="${value}"]`).focus();
});

// line draws when the key was written, up to now. The two versions that are compared have a frame.
function line() {
  const place = $('#line'), W = place.clientWidth, from = +past.at(-1).writtenMs, to = old ? then : now(), x = ms => 4 + (ms - from) / Math.max(to - from, 1) * (W - 8);
  place.hidden = past.length < 2;
  if (place.hidden) return;
  const bar = (v, attrs) => svg('rect', { x: x(+v.writtenMs) - 1.5, y: 16, width: 3, height: 24, ...attrs }), frame = v => svg('rect', { class: 'mark', x: x(+v.writtenMs) - 4, y: 12, width: 8, height: 32 });
  fill(place, svg('svg', { width: W, height: 60, 'aria-hidden': 'true' }, svg('rect', { class: 'then', y: 16, width: W, height: 24 }),
    ...past.map(v => bar(v, { class: v.deleted ? 'gone' : 'bar-past' })), ...[...new Set([older, newer])].map(i => frame(past[i])),
    svg('text', { y: 56 }, moment(from)), svg('text', { class: 'strong', x: W, y: 8, 'text-anchor': 'end' }, old ? moment(then) : 'now')));
}
new ResizeObserver(() => past.length && line()).observe($('#found'));

// change says in a few words what a version did to the one before it.
function change(v, before) {
  if (v.deleted) return 'deleted';
  if (+v.kv.version === 1) return 'created';
  if (!before) return '';
  const [a, b] = [before, v].map(u => fields(u.kv.value)), word = x => x === undefined ? 'none' : short(typeof x === 'string' ? x : JSON.stringify(x));
  if (!a || !b) return v.kv.value === before.kv.value ? 'the same again' : `${size(bytes(before))} → ${size(bytes(v))}`;
  const names = [...new Set([...Object.keys(a), ...Object.keys(b)])].filter(n => JSON.stringify(a[n]) !== JSON.stringify(b[n]));
  return names.slice(0, 3).map(n => `${short(n)} ${word(a[n])} → ${word(b[n])}`).join(', ') + (names.length > 3 ? `, and ${names.length - 3} more` : '') || 'the same again';
}
const bytes = v => atob(v.kv.value ?? '').length, short = text => visible(text.length > 24 ? text.slice(0, 23) + '…' : text);

// fields returns the fields of a JSON object; undefined if a value is none.
function fields(value) {
  try {
    const v = JSON.parse(read(value, shown));
    return v && typeof v === 'object' && !Array.isArray(v) ? v : undefined;
  } catch { return undefined; }
}

// diff returns the lines of two texts, each with a sign: in both, only in the first, or only in the second one.
function diff(p, q) {
  const same = Array.from({ length: p.length + 1 }, () => new Uint16Array(q.length + 1)), out = [];
  for (let i = p.length - 1; i >= 0; i--) for (let j = q.length - 1; j >= 0; j--) same[i][j] = p[i] === q[j] ? same[i + 1][j + 1] + 1 : Math.max(same[i + 1][j], same[i][j + 1]);
  for (let i = 0, j = 0; i < p.length || j < q.length;) {
    if (i < p.length && j < q.length && p[i] === q[j]) { out.push([' ', p[i++]]); j++; }
    else if (j === q.length || i < p.length && same[i + 1][j] >= same[i][j + 1]) out.push(['−', p[i++]]);
    else out.push(['+', q[j++]]);
  }
  return out;
}
