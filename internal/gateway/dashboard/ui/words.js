// DOM helpers, and the formatting of numbers, times and user data. All content is inserted as text,
// never as HTML.
// Durations in milliseconds.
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

// fact returns a term of a description list with its value, or nothing if there is no value.
export const fact = (name, value) => value ? [el('dt', {}, name), el('dd', {}, value)] : [];

// render makes children the content of target. It patches only the DOM nodes that differ, and
// matches elements by their data-id attribute, so the focus and the text selection survive a
// refresh.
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
// patchElement updates the attributes and children of the element old to match those of n.
function patchElement(old, n) {
  for (const { name } of [...old.attributes]) if (!n.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of n.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  render(old, ...n.childNodes);
}

// Pages use the cluster's clock, which may differ from the browser's. clockOffset is the difference
// in milliseconds. The time in a response may be up to a second old, which makes the offset too
// low. So setNow raises the offset immediately, but lowers it by at most 10 ms per call, unless the
// offset has changed by 5 s or more.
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

// formatTimestamp formats a time. It includes the date and the year unless they are the current ones.
export function formatTimestamp(ms) {
  if (Math.floor(ms / DAY) === Math.floor(now() / DAY)) return formatExact(ms);
  return `${formatDate(ms)} ${year(ms) === year(now()) ? '' : year(ms) + ' '}${formatExact(ms)}`;
}

// formatUTC is like formatTimestamp, but names the time zone. It returns '' for a missing time.
export const formatUTC = ms => +ms ? formatTimestamp(+ms) + ' UTC' : '';

// int formats a number as an integer with thousands separators. plural adds a noun in the matching
// form, as in "1 event" and "2 events".
export const int = n => Math.round(n).toLocaleString('en');
export const plural = (n, one, many = one + 's') => int(n) + ' ' + (+n === 1 ? one : many);

export function formatDuration(ms) {
  if (ms < SECOND) return Math.max(0, Math.round(ms)) + ' ms';
  if (ms < MINUTE) return Math.floor(ms / SECOND) + ' s';
  if (ms < HOUR) return Math.floor(ms / MINUTE) + ' min';
  if (ms < DAY) return Math.floor(ms / HOUR) + ' h ' + Math.floor(ms % HOUR / MINUTE) + ' min';
  const count = +(ms / DAY).toFixed(ms < 10 * DAY ? 1 : 0);
  return count.toLocaleString('en') + (count === 1 ? ' day' : ' days');
}

// formatSetting formats a configured duration. Unlike formatDuration, it never rounds.
export function formatSetting(ms) {
  const [size, unit] = [[DAY, 'day'], [HOUR, 'h'], [MINUTE, 'min'], [SECOND, 's'], [1, 'ms']].find(([size]) => ms % size === 0);
  return size === DAY ? plural(ms / size, unit) : `${int(ms / size)} ${unit}`;
}

// formatElapsed is like formatDuration, but more precise for the durations that steps usually have.
export function formatElapsed(ms) {
  if (ms < SECOND || ms >= 10 * MINUTE) return formatDuration(ms);
  return (ms / SECOND).toFixed(ms < MINUTE ? 1 : 0) + ' s';
}

// parseDuration converts a duration such as 10s, 5m, 2h or 3d to milliseconds. It returns NaN for
// invalid input.
export function parseDuration(text) {
  const [, n, unit] = text.trim().match(/^(\d+(?:\.\d+)?) ?(ms|s|m|min|h|d)$/) ?? [];
  return Math.round(n * { ms: 1, s: SECOND, m: MINUTE, min: MINUTE, h: HOUR, d: DAY }[unit]);
}

// parseTime converts a UTC time such as 2026-12-20 14:00 to milliseconds since 1970. It returns NaN
// for invalid input.
export function parseTime(text) {
  const [, day, clock = '00:00'] = text.trim().match(/^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?))? ?(?:Z|UTC)?$/i) ?? [];
  const exists = new Date(day).toJSON()?.startsWith(day); // Date turns February 31 into a day in March
  return exists ? Date.parse(`${day}T${clock}Z`) : NaN;
}

// formatInterval formats the time interval [a, b) in UTC, with a precision that suits its length.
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

// describeBackup returns a sentence about the last backup, or nothing if its time is unknown.
export function describeBackup(ms) {
  if (ms === undefined) return '';
  return +ms ? ` The last backup was ${formatDuration(now() - ms)} ago.` : ' No backup has been recorded.';
}

// sentence capitalizes a message and adds a full stop. Messages from nodes have neither.
export const sentence = text => text && text[0].toUpperCase() + text.slice(1) + (/[.:!?]$/.test(text) ? '' : '.');

// printable replaces control characters with \u escapes, because they are invisible or change the
// direction of the surrounding text. It keeps newlines and tabs.
export const printable = text => text.replace(/[\p{Bidi_Control}\u2028\u2029]|(?![\n\t])\p{Cc}/gu, c => '\\u' + c.codePointAt(0).toString(16).padStart(4, '0'));

// clip shortens a text to about maxLength characters, and marks the cut.
export const clip = (text, maxLength) => text.length > maxLength ? text.slice(0, maxLength).replace(/\p{Surrogate}$/u, '') + '…' : text;

// toBase64 returns the UTF-8 bytes of text in base64, which is how the API encodes bytes in JSON.
export const toBase64 = text => new TextEncoder().encode(text).toBase64();

// toText returns the text in a Uint8Array, or undefined if it is not UTF-8. If isPart is set, the
// bytes may end inside a character.
export function toText(bytes, isPart = false) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isPart });
  } catch {
    return undefined;
  }
}

// toHex formats a Uint8Array as lines of 16 bytes.
export const toHex = bytes => bytes.toHex().replace(/.{1,32}/g, line => line.match(/../g).join(' ') + '\n').trimEnd();

// hexForm shows bytes on one line, in a form that decodeBytes never returns for a text.
export const hexForm = bytes => `⟨hex ${toHex(bytes).replaceAll('\n', ' ')}⟩`;

// decodeBytes converts up to maxBytes of base64-encoded user data to printable text. Data that is
// not valid UTF-8 is shown in hexadecimal.
export function decodeBytes(base64 = '', maxBytes = Infinity) {
  const bytes = Uint8Array.fromBase64(base64), part = bytes.subarray(0, maxBytes), isPart = part.length < bytes.length;
  const text = toText(part, isPart);
  return (text === undefined ? hexForm(part) : printable(text).replace(/^⟨(?=hex )/, '\\u27e8')) + (isPart ? '…' : '');
}

// parseJSON parses base64-encoded JSON. A number that JavaScript would round keeps its digits for
// JSON.stringify.
export function parseJSON(base64) {
  const isRounded = (number, source) => Math.abs(number) > Number.MAX_SAFE_INTEGER || (source.length > 16 && String(number) !== source);
  return JSON.parse(toText(Uint8Array.fromBase64(base64)),
    (_, value, { source }) => typeof value === 'number' && isRounded(value, source) ? JSON.rawJSON(source) : value);
}

// pageURL returns the URL of a page with the given query parameters. It preserves the current
// theme.
export function pageURL(page, parameters = {}) {
  const theme = new URLSearchParams(location.search).get('theme'), q = new URLSearchParams(theme ? { ...parameters, theme } : parameters);
  return page + (q.size ? '?' + q : '');
}
export const topicLink = name => el('a', { href: pageURL('/ui/topic', { name }), title: name }, el('bdi', {}, name));

// Every page has a clock in its top bar, and the "/" key moves the focus to the search box.
const tick = () => { const t = formatClock(now(), true); if ($('#clock').textContent !== t) $('#clock').textContent = t; };
tick();
setInterval(() => document.hidden || tick(), SECOND / 4);
document.addEventListener('keydown', e => {
  if (e.key !== '/' || e.ctrlKey || e.metaKey || e.altKey || document.activeElement.matches('input, textarea, dialog *') || !$('#jump').checkVisibility()) return;
  e.preventDefault();
  $('#jump').focus();
});
