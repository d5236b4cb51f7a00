// Lists of which the server sends a part at a time.
import { call } from './api.js';
import { el, render } from './words.js';

// rows is how many lines a part has.
export const pageSize = 200;

// pages lets people go through a list. from is where the part begins that they want to see. show says where the next one begins, if there
// is one; changed is called when they want another part.
export function pager(container, onChange) {
  const starts = [];
  let next;
  const navigate = update => () => { update(); onChange(); };
  const button = (label, update) => { const b = el('button', { type: 'button' }, label); b.addEventListener('click', navigate(update)); return b; };
  const back = button('Back', () => starts.pop()), forward = button('Next', () => starts.push(next));
  render(container); // what comes later is the same two buttons
  container.append(back, forward);
  return {
    get from() { return starts.at(-1); },
    restart() { starts.length = 0; },
    show(to) {
      next = to;
      back.hidden = !starts.length;
      forward.hidden = !next;
      container.hidden = back.hidden && forward.hidden;
    },
  };
}

// cut returns the lines of a part, of which the server sent one more if there is a next part, and where that begins.
export const splitPage = (list, cursorOf, limit = pageSize) => [list.slice(0, limit), list.length > limit ? cursorOf(list[limit - 1]) : undefined];

// offer has a choice offer the first keyspaces, and the one that is chosen. Until they are known, it offers the default one.
export async function listKeyspaces(select, chosen) {
  const { keyspaces = [] } = await call('Keyspaces/List', { limit: pageSize }).catch(() => ({})), names = new Set([chosen, ...keyspaces.map(k => k.name)]);
  render(select, ...[...names].toSorted().map(name => el('option', { selected: name === chosen && '' }, name)));
}
