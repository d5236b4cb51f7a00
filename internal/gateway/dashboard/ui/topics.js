// The topics page lists all topics, sorted by name.
import { call, poll, overview } from './api.js';
import { splitPage, pager, pageSize } from './pages.js';
import { hiddenNote } from './permissions.js';
import { $, el, render, int, plural, formatSetting, formatBytes, topicLink } from './words.js';

poll(overview);

const topicPager = pager($('#more'), () => loadTopics());
const loadTopics = poll(async () => {
  const contains = $('#find').value.trim(), { topics = [], total = 0 } = await call('Events/ListTopics', { contains, after: topicPager.from, limit: pageSize + 1 });
  const [shown, next] = splitPage(topics, t => t.name);
  render($('#count'), contains ? plural(+total, 'match', 'matches') : total ? plural(+total, 'topic') : await hiddenNote('topic') || 'There are no topics. Create one: almanac topic create reminders');
  render($('#topics'), ...shown.map(t => el('tr', { 'data-id': t.name },
    el('td', { class: 'name' }, topicLink(t.name)), el('td', { class: 'n' }, formatBytes(t.bytes)), el('td', { class: 'n wide' }, int(t.partitions)),
    el('td', { class: 'n wide' }, int(t.replicas)), el('td', { class: 'n' }, +t.retentionMs ? formatSetting(+t.retentionMs) : 'unlimited'))));
  topicPager.show(next);
});
$('#find').addEventListener('input', () => { topicPager.restart(); loadTopics(); });
