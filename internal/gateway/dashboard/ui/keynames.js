// The names and URLs of keys. A key is a byte string: each of its characters represents one byte.
import { decodeBytes, hexForm, pageURL, toBase64, toText } from './words.js';

export const keyOfText = text => atob(toBase64(text));

// keyText returns a key as printable text.
export const keyText = key => decodeBytes(btoa(key));

// keyInput returns the text from which parseKey makes the same key again.
export function keyInput(key) {
  const bytes = Uint8Array.fromBase64(btoa(key)), text = toText(bytes);
  return text === keyText(key) && !/[\n\t]/.test(text) ? text : hexForm(bytes);
}

// parseKey converts what the user has typed to a key. It accepts the form in which pages show binary data.
export function parseKey(text) {
  const [, hex] = text.match(/^⟨hex((?: [0-9a-f]{2})+)⟩$/i) ?? [];
  return hex ? atob(Uint8Array.fromHex(hex.replaceAll(' ', '')).toBase64()) : keyOfText(text);
}

// prefixEnd returns the smallest key that sorts after all keys with the given prefix, or an empty
// string if there is no such key.
export function prefixEnd(prefix) {
  const full = prefix.replace(/\xff+$/, '');
  return full && full.slice(0, -1) + String.fromCharCode(full.charCodeAt(full.length - 1) + 1);
}

// A URL has the bytes of a key in percent-encoding, so a key can be typed into it. URLSearchParams
// would lose the bytes that are not UTF-8.
const encode = key => key.replace(/[^\w./:~-]/g, c => '%' + c.charCodeAt(0).toString(16).padStart(2, '0').toUpperCase());
const decode = text => text.replaceAll('+', ' ').replace(/%([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));

// keyParameter returns the key in a parameter of the page's URL, or undefined if there is none.
export function keyParameter(name) {
  const pair = location.search.slice(1).split('&').find(pair => pair.startsWith(name + '='));
  return pair && decode(pair.slice(name.length + 1));
}

// keysURL returns a URL of the keys page. key is the key to show, prefix selects the listed keys, and
// from is the first of them. The other parameters are texts. All are optional.
export function keysURL({ key, prefix, from, ...parameters }) {
  const isGiven = ([, value]) => value !== undefined;
  const url = pageURL('/ui/keys', Object.fromEntries(Object.entries(parameters).filter(isGiven)));
  const pairs = Object.entries({ in: prefix, from, key }).filter(isGiven).map(([name, value]) => `${name}=${encode(value)}`);
  return pairs.length ? url + (url.includes('?') ? '&' : '?') + pairs.join('&') : url;
}
