// The schedules page lists the schedules of all topics, sorted by topic and name.
import { poll, overview } from './api.js';
import { describeUnavailable, pager, splitPage, walkTopics } from './pages.js';
import { may, hiddenNote } from './permissions.js';
import { scheduleRow } from './schedules.js';
import { $, render, plural, pageURL } from './words.js';

const schedulesPerPage = 50;

document.title = 'Schedules · Almanac';
$('#find').value = new URLSearchParams(location.search).get('contains') ?? '';
poll(overview);

async function describeList(count, contains, isPart) {
  const scope = await may('inspect:*') ? '' : ' in the topics that you may read';
  if (isPart) return `${plural(count, 'schedule')} on this page.`;
  if (contains) return `${plural(count, 'match', 'matches')}${scope}.`;
  if (count) return `${plural(count, 'schedule')}${scope}.`;
  return await hiddenNote('schedule') || 'There are no schedules. Give a task a cron rule, or see almanac schedule --help.';
}

const pages = pager($('#more'), () => load());
const load = poll(async () => {
  const contains = $('#find').value.trim(), { from } = pages;
  const request = { contains, ...from, limit: schedulesPerPage + 1 };
  const { items, unavailable } = await walkTopics('Schedules/ListAll', request, 'schedules', schedulesPerPage);
  const [shown, next] = splitPage(items, s => ({ fromTopic: s.topic, after: s.schedule.name }), schedulesPerPage);
  const summary = await describeList(shown.length, contains, !!(from || next || unavailable.length));
  if (from !== pages.from || contains !== $('#find').value.trim()) return;
  render($('#count'), summary);
  $('#incomplete').hidden = !unavailable.length;
  render($('#incomplete'), 'This list is incomplete. ' + describeUnavailable(unavailable));
  $('table').hidden = !shown.length;
  render($('tbody'), ...shown.map(s => scheduleRow(s.schedule, s.topic)));
  pages.show(next);
}, { scanNote: $('#counted') });

$('#find').addEventListener('input', () => {
  const contains = $('#find').value.trim();
  history.replaceState(null, '', pageURL('/ui/schedules', contains ? { contains } : {}));
  pages.restart();
  load();
});
