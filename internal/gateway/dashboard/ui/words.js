// How the pages write numbers, times and what comes from users. Everything is set as text, never as markup.
export const S = 1000, M = 60 * S, H = 60 * M, D = 24 * H;
export const $ = (q, at = document) => at.querySelector(q), $$ = (q, at = document) => [...at.querySelectorAll(q)];

function make(space, name, attrs, kids) {
  const e = document.createElementNS(space, name);
  for (const k in attrs) if (attrs[k] !== undefined && attrs[k] !== false) e.setAttribute(k, attrs[k]);
  e.append(...kids);
  return e;
}
export const svg = (name, attrs, ...kids) => make('http://www.w3.org/2000/svg', name, attrs, kids);
export const el = (name, attrs, ...kids) => make('http://www.w3.org/1999/xhtml', name, attrs, kids);

// fill makes a place show these things. It changes only what differs, and knows things with a data-id again: so what has the focus, or
// is marked, stays as it is when the page asks anew.
export function fill(place, ...kids) {
  const next = [...el('div', {}, ...kids).childNodes], id = n => n.dataset?.id, ids = new Set(next.map(id));
  let old = place.firstChild;
  for (const n of next) {
    while (old && id(old) && !ids.has(id(old))) old = remove(old);
    if (old?.nodeName !== n.nodeName || id(old) !== id(n)) { place.insertBefore(n, old); continue; }
    if (n.nodeType === Node.TEXT_NODE) { if (old.data !== n.data) old.data = n.data; } else become(old, n);
    old = old.nextSibling;
  }
  while (old) old = remove(old);
}
function remove(n) { const next = n.nextSibling; n.remove(); return next; }
function become(old, n) {
  for (const { name } of [...old.attributes]) if (!n.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of n.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  fill(old, ...n.childNodes);
}

// The time of the cluster, which may differ from that of this machine. What a node says of it may be a second old, so the newest
// counts.
let ahead = 0, known = false;
export const now = () => Date.now() + ahead;
export const setNow = ms => {
  const to = ms - Date.now();
  ahead = known && Math.abs(to - ahead) < 5 * S ? Math.max(to, ahead - 10) : to;
  known = true;
};

const two = n => String(n).padStart(2, '0');
const days = ['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat'];
export const months = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
export const clock = (t, secs) => { const d = new Date(t); return two(d.getUTCHours()) + ':' + two(d.getUTCMinutes()) + (secs ? ':' + two(d.getUTCSeconds()) : ''); };
export const date = t => { const d = new Date(t); return days[d.getUTCDay()] + ' ' + d.getUTCDate() + ' ' + months[d.getUTCMonth()]; };
export const year = t => new Date(t).getUTCFullYear();
export const exact = t => clock(t, true) + '.' + String(t % S).padStart(3, '0');

export const int = n => Math.round(n).toLocaleString('en');
export const count = (n, one, many = one + 's') => int(n) + ' ' + (n === 1 ? one : many);

export function span(ms) {
  if (ms < S) return Math.max(0, Math.round(ms)) + ' ms';
  if (ms < M) return Math.floor(ms / S) + ' s';
  if (ms < H) return Math.floor(ms / M) + ' min';
  if (ms < D) return Math.floor(ms / H) + ' h ' + Math.floor(ms % H / M) + ' min';
  return count(Math.floor(ms / D), 'day');
}

// length reads a time such as 10s, 5m, 2h or 3d, in ms; NaN if it is none.
export function length(text) {
  const [, n, unit] = text.trim().match(/^(\d+(?:\.\d+)?) ?(ms|s|m|min|h|d)$/) ?? [];
  return Math.round(n * { ms: 1, s: S, m: M, min: M, h: H, d: D }[unit]);
}

// time reads a time in UTC such as 2026-12-20 14:00, in ms; NaN if it is none.
export function time(text) {
  const [, day, clock = '00:00'] = text.trim().match(/^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?))? ?(?:Z|UTC)?$/i) ?? [];
  return Date.parse(`${day}T${clock}Z`);
}

export function between(a, b) {
  if (b - a === D && a % D === 0) return date(a) + ' ' + year(a);
  if (b - a > 8 * D || a % D === 0 && b % D === 0) return date(a) + (year(a) === year(b) ? '' : ' ' + year(a)) + ' – ' + date(b - 1) + ' ' + year(b - 1);
  if (b - a >= D / 2 && Math.floor(a / D) !== Math.floor(b / D)) return date(a) + ' ' + clock(a) + ' – ' + date(b) + ' ' + clock(b);
  const today = Math.floor(a / D) === Math.floor(now() / D), secs = b - a <= 2 * M && (a % M || b % M);
  return (today ? 'today' : date(a) + (year(a) === year(now()) ? '' : ' ' + year(a))) + ' ' + clock(a, secs) + ' – ' + clock(b, secs);
}

export function size(bytes) {
  let n = +bytes || 0, unit = 0;
  for (; n >= 1024 && unit < 5; unit++) n /= 1024;
  return (unit && n < 10 ? n.toFixed(1) : int(n)) + ' ' + ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][unit];
}

// sentence returns words of a node, which begin small and have no full stop.
export const sentence = text => text && text[0].toUpperCase() + text.slice(1) + (/[.:!?]$/.test(text) ? '' : '.');

// visible returns text in which characters that show nothing, or change how others are shown, can be seen.
export const visible = text => text.replace(/[\p{Bidi_Control}\u2028\u2029]|(?![\n\t])\p{Cc}/gu, c => '\\u' + c.codePointAt(0).toString(16).padStart(4, '0'));

// write returns text as bytes, in base64.
export const write = text => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

// read returns bytes of users as text, from base64. Bytes that are not UTF-8 are in hexadecimal.
export function read(base64 = '', most = Infinity) {
  const raw = atob(base64), part = Uint8Array.from(raw.slice(0, most), c => c.charCodeAt(0)), more = raw.length > part.length;
  try {
    return visible(new TextDecoder('utf-8', { fatal: true }).decode(part, { stream: more })) + (more ? '…' : '');
  } catch {
    return '0x' + [...part].map(b => b.toString(16).padStart(2, '0')).join('') + (more ? '…' : '');
  }
}

// at returns the address of a page. The chosen colours stay.
export function at(page, parameters = {}) {
  const theme = new URLSearchParams(location.search).get('theme'), q = new URLSearchParams(theme ? { ...parameters, theme } : parameters);
  return page + (q.size ? '?' + q : '');
}
export const topicLink = name => el('a', { href: at('/ui/topic', { name }), title: name }, el('bdi', {}, name));
export const groupLink = (topic, name) => el('a', { href: at('/ui/group', { topic, name }), title: name }, el('bdi', {}, name));

// What all pages have: the clock, and a key that goes to the search.
const tick = () => { const t = clock(now(), true); if ($('#clock').textContent !== t) $('#clock').textContent = t; };
tick();
setInterval(() => document.hidden || tick(), S / 4);
document.addEventListener('keydown', e => {
  if (e.key !== '/' || e.ctrlKey || e.metaKey || e.altKey || document.activeElement.tagName === 'INPUT' || !$('#jump').checkVisibility()) return;
  e.preventDefault();
  $('#jump').focus();
});
