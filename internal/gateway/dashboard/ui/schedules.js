// The list of recurring schedules on a topic's page.
import { call, poll, Failure } from './api.js';
import { pager } from './pages.js';
import {
  $, el, render, int, formatClock, formatDate, formatDuration, year, printable, now, SECOND, MINUTE, HOUR, DAY,
} from './words.js';

const schedulesPerPage = 20;

// formatEvery formats an interval in the largest unit that divides it. Unlike formatDuration, it
// never rounds, because a rule of 90 s must not appear as 1 min.
function formatEvery(ms) {
  const units = [[DAY, 'd'], [HOUR, 'h'], [MINUTE, 'min'], [SECOND, 's'], [1, 'ms']];
  const [size, unit] = units.find(([size]) => ms % size === 0);
  return `every ${int(ms / size)} ${unit}`;
}

function nextRunCell({ paused, nextMs = 0 }) {
  const next = +nextMs;
  if (paused) return el('td', { class: 'late' }, 'Paused');
  if (!next) return el('td', { class: 'quiet' }, 'No further runs');
  const date = formatDate(next) + (year(next) === year(now()) ? '' : ' ' + year(next));
  return el('td', {}, `${date} ${formatClock(next, true)}`,
    el('span', { class: 'quiet wide' }, next > now() ? ` (in ${formatDuration(next - now())})` : ' (due)'));
}

function scheduleRow(s) {
  const { cron, timeZone, everyMs, noOverlap } = s.definition, skipped = +(s.skipped ?? 0);
  const missedRuns = skipped > 0 && !noOverlap; // With noOverlap, skipping is intended.
  return el('tr', { 'data-id': s.name },
    el('td', { class: 'name', title: s.name }, el('bdi', {}, printable(s.name))),
    el('td', { class: 'mono' }, cron ? el('bdi', {}, printable(cron)) : formatEvery(+everyMs)),
    el('td', { class: 'wide' + (cron ? '' : ' quiet') }, cron ? printable(timeZone || 'UTC') : '–'),
    nextRunCell(s),
    el('td', { class: 'n wide' + (missedRuns ? ' late' : ' quiet') }, int(skipped)));
}

// listSchedules keeps the section "Schedules" up to date. The section stays hidden until a schedule
// has been listed.
export function listSchedules(topic) {
  const section = $('#schedules'), note = $('[role=status]', section);
  const pages = pager($('.foot', section), () => load());
  const load = poll(async () => {
    const after = pages.from;
    let page;
    try {
      page = await call('Schedules/List', { topic, after, limit: schedulesPerPage });
    } catch (e) {
      if (!(e instanceof Failure)) throw e;
      // The call fails if the user lacks the permission. The rest of the page still works, so the
      // error must not reach the page's banner.
      render(note, el('span', { class: 'late' }, 'This list could not be updated. ' + e.message));
      return;
    }
    if (after !== pages.from) return;
    const { schedules = [], nextAfter } = page;
    // A later page can be empty, and then the user still needs the Back button.
    section.hidden = !schedules.length && !nextAfter && !after;
    pages.show(nextAfter);
    render(note, 'recurring schedules that publish events to this topic');
    render($('tbody', section), ...schedules.length ? schedules.map(scheduleRow)
      : [el('tr', {}, el('td', { colspan: 5, class: 'quiet' }, 'There are no further schedules.'))]);
  });
}
