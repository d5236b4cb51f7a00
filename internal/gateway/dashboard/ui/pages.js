// Lists of which the server sends a part at a time.
import { call } from './api.js';
import { el, fill } from './words.js';

// rows is how many lines a part has.
export const rows = 200;

// pages lets people go through a list. from is where the part begins that they want to see. show says where the next one begins, if there
// is one; changed is called when they want another part.
export function pages(place, changed) {
  const begins = [];
  let next;
  const go = how => () => { how(); changed(); };
  const button = (words, how) => { const b = el('button', { type: 'button' }, words); b.addEventListener('click', go(how)); return b; };
  const back = button('Back', () => begins.pop()), on = button('Next', () => begins.push(next));
  fill(place); // what comes later is the same two buttons
  place.append(back, on);
  return {
    get from() { return begins.at(-1); },
    restart() { begins.length = 0; },
    show(to) {
      next = to;
      back.hidden = !begins.length;
      on.hidden = !next;
      place.hidden = back.hidden && on.hidden;
    },
  };
}

// cut returns the lines of a part, of which the server sent one more if there is a next part, and where that begins.
export const cut = (list, name, most = rows) => [list.slice(0, most), list.length > most ? name(list[most - 1]) : undefined];

// offer has a choice offer the first keyspaces, and the one that is chosen. Until they are known, it offers the default one.
export async function offer(choice, chosen) {
  const { keyspaces = [] } = await call('Keyspaces/List', { limit: rows }).catch(() => ({})), names = new Set([chosen, ...keyspaces.map(k => k.name)]);
  fill(choice, ...[...names].toSorted().map(name => el('option', { selected: name === chosen && '' }, name)));
}
