// The rows of recurring schedules, and their list on a topic's page. The node computes all runs.
import { call, poll, Failure } from './api.js';
import { pager } from './pages.js';
import {
  $, el, render, int, formatClock, formatDate, formatDuration, formatUTC, year, printable, now, topicLink,
  SECOND, MINUTE, HOUR, DAY,
} from './words.js';

const schedulesPerPage = 20;

// formatEvery formats an interval in the largest unit that divides it. Unlike formatDuration, it
// never rounds, because a rule of 90 s must not appear as 1 min.
function formatEvery(ms) {
  const units = [[DAY, 'd'], [HOUR, 'h'], [MINUTE, 'min'], [SECOND, 's'], [1, 'ms']];
  const [size, unit] = units.find(([size]) => ms % size === 0);
  return `every ${int(ms / size)} ${unit}`;
}

function formatOffset(seconds) {
  const [, hours, minutes] = formatClock(Math.abs(seconds) * SECOND).match(/0?(\d+)(:\d+)/);
  return seconds ? `UTC${seconds < 0 ? '−' : '+'}${hours}${minutes === ':00' ? '' : minutes}` : 'UTC';
}

// runTime shows a run in its schedule's zone. It names the offset unless the previous run has the same.
function runTime({ dueMs, utcOffsetSeconds: offset = 0 }, previous) {
  const local = +dueMs + offset * SECOND;
  const date = formatDate(local) + (year(local) === year(now()) ? '' : ' ' + year(local));
  const zone = previous && (previous.utcOffsetSeconds ?? 0) === offset ? '' : ' ' + formatOffset(offset);
  return el('time', { datetime: new Date(+dueMs).toISOString(), title: formatUTC(dueMs) },
    `${date} ${formatClock(local, local % MINUTE !== 0)}${zone}`);
}

function runsCell({ paused, upcoming = [] }) {
  if (paused) return el('td', { class: 'late' }, 'Paused');
  if (!upcoming.length) return el('td', { class: 'quiet' }, 'No further runs');
  const [next, ...later] = upcoming, waitMs = next.dueMs - now();
  return el('td', { class: 'runs' },
    el('p', {}, runTime(next), el('span', { class: 'quiet wide' }, waitMs > 0 ? ` (in ${formatDuration(waitMs)})` : ' (due)')),
    el('p', { class: 'later quiet' }, ...later.map((run, i) => runTime(run, upcoming[i]))));
}

// scheduleRow takes the name of the topic unless the whole table is about one topic.
export function scheduleRow(s, topic) {
  const { cron, timeZone, everyMs, noOverlap } = s.definition, skipped = +(s.skipped ?? 0);
  const missedRuns = skipped > 0 && !noOverlap; // With noOverlap, skipping is intended.
  return el('tr', { 'data-id': topic ? `${topic}/${s.name}` : s.name },
    el('td', {}, el('bdi', {}, printable(s.name)), topic ? el('p', { class: 'quiet' }, topicLink(topic)) : ''),
    el('td', {}, el('p', { class: 'mono' }, cron ? el('bdi', {}, printable(cron)) : formatEvery(+everyMs)),
      cron ? el('p', { class: 'quiet' }, printable(timeZone || 'UTC')) : ''),
    runsCell(s),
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
    render($('tbody', section), ...schedules.length ? schedules.map(s => scheduleRow(s))
      : [el('tr', {}, el('td', { colspan: 4, class: 'quiet' }, 'There are no further schedules.'))]);
  });
}
