// All topics, by name.
import { call, every, overview } from './api.js';
import { cut, pages, rows } from './pages.js';
import { $, el, fill, int, span, size, topicLink } from './words.js';

every(overview);

const part = pages($('#more'), () => again());
const again = every(async () => {
  const contains = $('#find').value.trim(), { topics = [], total = 0 } = await call('Events/ListTopics', { contains, after: part.from, limit: rows + 1 });
  const [shown, next] = cut(topics, t => t.name);
  fill($('#count'), contains ? `${int(total)} fit` : total ? `${int(total)} in all` : 'There is none. Create one: almanac topic create reminders');
  fill($('#topics'), ...shown.map(t => el('tr', { 'data-id': t.name },
    el('td', { class: 'name' }, topicLink(t.name)), el('td', { class: 'n' }, size(t.bytes)), el('td', { class: 'n wide' }, int(t.partitions)),
    el('td', { class: 'n wide' }, int(t.replicas)), el('td', { class: 'n' }, +t.retentionMs ? span(+t.retentionMs) : 'ever'))));
  part.show(next);
});
$('#find').addEventListener('input', () => { part.restart(); again(); });
