// How the pages write numbers, times and what comes from users. Everything is set as text, never as markup.
export const SECOND = 1000, MINUTE = 60 * SECOND, HOUR = 60 * MINUTE, DAY = 24 * HOUR;
export const $ = (q, root = document) => root.querySelector(q), $$ = (q, root = document) => [...root.querySelectorAll(q)];

function createElement(namespace, name, attrs, children) {
  const e = document.createElementNS(namespace, name);
  for (const k in attrs) if (attrs[k] !== undefined && attrs[k] !== false) e.setAttribute(k, attrs[k]);
  e.append(...children);
  return e;
}
export const svg = (name, attrs, ...children) => createElement('http://www.w3.org/2000/svg', name, attrs, children);
export const el = (name, attrs, ...children) => createElement('http://www.w3.org/1999/xhtml', name, attrs, children);

// fill makes a place show these things. It changes only what differs, and knows things with a data-id again: so what has the focus, or
// is marked, stays as it is when the page asks anew.
export function render(target, ...children) {
  const next = [...el('div', {}, ...children).childNodes], id = n => n.dataset?.id, ids = new Set(next.map(id));
  let old = target.firstChild;
  for (const n of next) {
    while (old && id(old) && !ids.has(id(old))) old = remove(old);
    if (old?.nodeName !== n.nodeName || id(old) !== id(n)) { target.insertBefore(n, old); continue; }
    if (n.nodeType === Node.TEXT_NODE) { if (old.data !== n.data) old.data = n.data; } else patchElement(old, n);
    old = old.nextSibling;
  }
  while (old) old = remove(old);
}
function remove(n) { const next = n.nextSibling; n.remove(); return next; }
function patchElement(old, n) {
  for (const { name } of [...old.attributes]) if (!n.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of n.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  render(old, ...n.childNodes);
}

// The time of the cluster, which may differ from that of this machine. What a node says of it may be a second old, so the newest
// counts.
let clockOffset = 0, offsetKnown = false;
export const now = () => Date.now() + clockOffset;
export const setNow = ms => {
  const to = ms - Date.now();
  clockOffset = offsetKnown && Math.abs(to - clockOffset) < 5 * SECOND ? Math.max(to, clockOffset - 10) : to;
  offsetKnown = true;
};

const pad2 = n => String(n).padStart(2, '0');
const days = ['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat'];
export const months = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
export const formatClock = (t, secs) => { const d = new Date(t); return pad2(d.getUTCHours()) + ':' + pad2(d.getUTCMinutes()) + (secs ? ':' + pad2(d.getUTCSeconds()) : ''); };
export const formatDate = t => { const d = new Date(t); return days[d.getUTCDay()] + ' ' + d.getUTCDate() + ' ' + months[d.getUTCMonth()]; };
export const year = t => new Date(t).getUTCFullYear();
export const formatExact = t => formatClock(t, true) + '.' + String(t % SECOND).padStart(3, '0');

export const int = n => Math.round(n).toLocaleString('en');
export const plural = (n, one, many = one + 's') => int(n) + ' ' + (n === 1 ? one : many);

export function formatDuration(ms) {
  if (ms < SECOND) return Math.max(0, Math.round(ms)) + ' ms';
  if (ms < MINUTE) return Math.floor(ms / SECOND) + ' s';
  if (ms < HOUR) return Math.floor(ms / MINUTE) + ' min';
  if (ms < DAY) return Math.floor(ms / HOUR) + ' h ' + Math.floor(ms % HOUR / MINUTE) + ' min';
  return plural(Math.floor(ms / DAY), 'day');
}

// length reads a time such as 10s, 5m, 2h or 3d, in ms; NaN if it is none.
export function parseDuration(text) {
  const [, n, unit] = text.trim().match(/^(\d+(?:\.\d+)?) ?(ms|s|m|min|h|d)$/) ?? [];
  return Math.round(n * { ms: 1, s: SECOND, m: MINUTE, min: MINUTE, h: HOUR, d: DAY }[unit]);
}

// time reads a time in UTC such as 2026-12-20 14:00, in ms; NaN if it is none.
export function parseTime(text) {
  const [, day, clock = '00:00'] = text.trim().match(/^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?))? ?(?:Z|UTC)?$/i) ?? [];
  return Date.parse(`${day}T${clock}Z`);
}

export function formatInterval(a, b) {
  if (b - a === DAY && a % DAY === 0) return formatDate(a) + ' ' + year(a);
  if (b - a > 8 * DAY || a % DAY === 0 && b % DAY === 0) return formatDate(a) + (year(a) === year(b) ? '' : ' ' + year(a)) + ' – ' + formatDate(b - 1) + ' ' + year(b - 1);
  if (b - a >= DAY / 2 && Math.floor(a / DAY) !== Math.floor(b / DAY)) return formatDate(a) + ' ' + formatClock(a) + ' – ' + formatDate(b) + ' ' + formatClock(b);
  const today = Math.floor(a / DAY) === Math.floor(now() / DAY), secs = b - a <= 2 * MINUTE && (a % MINUTE || b % MINUTE);
  return (today ? 'today' : formatDate(a) + (year(a) === year(now()) ? '' : ' ' + year(a))) + ' ' + formatClock(a, secs) + ' – ' + formatClock(b, secs);
}

export function formatBytes(bytes) {
  let n = +bytes || 0, unit = 0;
  for (; n >= 1024 && unit < 5; unit++) n /= 1024;
  return (unit && n < 10 ? n.toFixed(1) : int(n)) + ' ' + ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][unit];
}

// sentence returns words of a node, which begin small and have no full stop.
export const sentence = text => text && text[0].toUpperCase() + text.slice(1) + (/[.:!?]$/.test(text) ? '' : '.');

// visible returns text in which characters that show nothing, or change how others are shown, can be seen.
export const printable = text => text.replace(/[\p{Bidi_Control}\u2028\u2029]|(?![\n\t])\p{Cc}/gu, c => '\\u' + c.codePointAt(0).toString(16).padStart(4, '0'));

// write returns text as bytes, in base64.
export const toBase64 = text => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

// read returns bytes of users as text, from base64. Bytes that are not UTF-8 are in hexadecimal.
export function decodeBytes(base64 = '', maxBytes = Infinity) {
  const raw = atob(base64), part = Uint8Array.from(raw.slice(0, maxBytes), c => c.charCodeAt(0)), more = raw.length > part.length;
  try {
    return printable(new TextDecoder('utf-8', { fatal: true }).decode(part, { stream: more })) + (more ? '…' : '');
  } catch {
    return '0x' + [...part].map(b => b.toString(16).padStart(2, '0')).join('') + (more ? '…' : '');
  }
}

// at returns the address of a page. The chosen colours stay.
export function pageURL(page, parameters = {}) {
  const theme = new URLSearchParams(location.search).get('theme'), q = new URLSearchParams(theme ? { ...parameters, theme } : parameters);
  return page + (q.size ? '?' + q : '');
}
export const topicLink = name => el('a', { href: pageURL('/ui/topic', { name }), title: name }, el('bdi', {}, name));
export const groupLink = (topic, name) => el('a', { href: pageURL('/ui/group', { topic, name }), title: name }, el('bdi', {}, name));

// What all pages have: the clock, and a key that goes to the search.
const tick = () => { const t = formatClock(now(), true); if ($('#clock').textContent !== t) $('#clock').textContent = t; };
tick();
setInterval(() => document.hidden || tick(), SECOND / 4);
document.addEventListener('keydown', e => {
  if (e.key !== '/' || e.ctrlKey || e.metaKey || e.altKey || document.activeElement.tagName === 'INPUT' || !$('#jump').checkVisibility()) return;
  e.preventDefault();
  $('#jump').focus();
});
