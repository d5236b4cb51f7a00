// Pagination for lists that the server returns one page at a time.
import { call } from './api.js';
import { el, render, plural, printable } from './words.js';

// pageSize is the number of rows on a page.
export const pageSize = 200;

// pager adds Back and Next buttons to container, and calls onChange when the user presses one. In
// the returned object, from is the cursor of the current page, and restart returns to the first
// page. The caller passes the cursor of the next page to show, or undefined on the last page.
// starts has the cursors of the pages after the first, up to the current one.
export function pager(container, onChange, starts = []) {
  let next;
  // The cursor of the next page is unknown until the new page has loaded, so Next does nothing until then.
  const navigate = update => () => { update(); next = undefined; onChange(); };
  const button = (label, update) => { const b = el('button', { type: 'button' }, label); b.addEventListener('click', navigate(update)); return b; };
  const back = button('Back', () => starts.pop()), forward = button('Next', () => { if (next) starts.push(next); });
  render(container); // clear the container; the two buttons are created once and reused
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

// splitPage returns the rows of a page and the cursor of the next page, if there is one. The caller
// requests limit + 1 rows, so an extra row means that there is a next page.
export const splitPage = (list, cursorOf, limit = pageSize) => [list.slice(0, limit), list.length > limit ? cursorOf(list[limit - 1]) : undefined];

// walkTopics repeats a call that reads all topics in order, until it has more than `limit` items of the
// list in `field`, or has reached the end. It also returns the topics that were unavailable.
export async function walkTopics(method, request, field, limit) {
  const items = [], unavailable = [];
  for (let from = {}; ;) {
    const page = await call(method, { ...request, ...from });
    items.push(...page[field] ?? []);
    unavailable.push(...page.unavailableTopics ?? []);
    if (items.length > limit || !page.nextTopic) return { items, unavailable };
    from = { fromTopic: page.nextTopic, after: page.nextAfter };
  }
}

// describeUnavailable names the first few of some topics that could not be read, or returns ''.
export function describeUnavailable(topics, noun = 'topic') {
  if (!topics.length) return '';
  const names = topics.slice(0, 5).map(printable).join(', ') + (topics.length > 5 ? ', …' : '');
  return `${plural(topics.length, noun)} could not be read: ${names}.`;
}

// listKeyspaces fills a select element with the first page of keyspaces and the chosen keyspace.
// Until the list has loaded, the element keeps the options from the page's HTML.
export async function listKeyspaces(select, chosen) {
  const { keyspaces = [] } = await call('Keyspaces/List', { limit: pageSize }).catch(() => ({})), names = new Set([chosen, ...keyspaces.map(k => k.name)]);
  render(select, ...[...names].toSorted().map(name => el('option', { selected: name === chosen && '' }, name)));
}
