// Draws the rows of a job, which record.js describes, on a time axis.
import { prettyJSON } from './events.js';
import { jobURL, queueGroup } from './links.js';
import { isUnfinished, isWork, stateName } from './record.js';
import { clip, el, svg, fact, formatElapsed, formatUTC, int, now, plural, printable, SECOND } from './words.js';

// A row shows foldedChildren of its children until the user expands it.
const foldedChildren = 5;
const maxPreviewLength = 200;
const minShortenedMs = 10 * SECOND;
const tickPercents = [0, 25, 50, 75, 100];

const sum = numbers => numbers.reduce((a, b) => a + b, 0);

// Axis maps times to percentages of a track. It shortens long periods in which no step ran, because
// a sleep of a week would make all steps invisible.
class Axis {
  constructor(rows, originMs) {
    this.nowMs = now();
    const times = [originMs, ...rows.flatMap(row => [row.at, row.start, this.endOf(row)])].filter(ms => ms > 0);
    const sorted = [...new Set(times)].toSorted((a, b) => a - b);
    if (sorted.length < 2) sorted.push(sorted[0] + SECOND);
    this.periods = sorted.slice(1).map((to, i) => ({ from: sorted[i], to, ms: to - sorted[i] }));

    const work = rows.filter(row => isWork(row) && row.start);
    const longMs = Math.max(minShortenedMs, sum(work.map(row => row.end - row.start)));
    const runningSince = Math.min(...rows.filter(row => ['started', 'running'].includes(row.state)).map(row => row.at));
    const isIdle = period => period.to <= runningSince && !work.some(row => row.start < period.to && row.end > period.from);
    const shortened = new Set(this.periods.filter(period => period.ms > longMs && isIdle(period)));
    const restMs = sum(this.periods.filter(period => !shortened.has(period)).map(period => period.ms));
    const weightOf = period => shortened.has(period) ? Math.min(period.ms, Math.max(restMs, 1) / Math.max(3, shortened.size)) : period.ms;
    const total = sum(this.periods.map(weightOf));
    let x = 0;
    for (const period of this.periods) {
      period.x = x;
      period.width = 100 * weightOf(period) / total;
      x += period.width;
    }
    this.shortened = [...shortened].filter(period => this.periods.length > 1 && weightOf(period) < period.ms);
  }

  endOf(row) { return Math.max(row.at, row.open ? this.nowMs : row.end ?? 0); }

  percentOf(ms) {
    const period = this.periods.find(p => ms <= p.to);
    return period ? period.x + period.width * Math.max(0, ms - period.from) / period.ms : 100;
  }

  elapsedAt(percent) {
    const period = this.periods.findLast(p => p.x <= percent);
    return period.from - this.periods[0].from + period.ms * (percent - period.x) / period.width;
  }

  // bar keeps even the shortest step visible.
  bar(from, to, attributes) {
    const x = Math.min(this.percentOf(from), 99.4), width = Math.max(this.percentOf(to) - x, 0.6);
    return svg('rect', { x: x + '%', width: width + '%', y: 4, height: 12, rx: 2, ...attributes });
  }

  track(row) {
    const marks = [];
    const retried = row.attempts > 1 && row.start > row.at;
    if (retried) marks.push(this.bar(row.at, row.start, { class: 'earlier' }));
    if (row.open || row.end) marks.push(this.bar(retried ? row.start : row.at, this.endOf(row), { class: isWork(row) ? 'bar' : 'bar wait' }));
    else marks.push(svg('circle', { class: 'point', cx: this.percentOf(row.at) + '%', cy: 10, r: 5 }));
    return svg('svg', { class: 'track', 'aria-hidden': 'true' }, ...marks);
  }

  ruler() {
    const anchors = { 0: 'start', 100: 'end' };
    const texts = tickPercents.map(percent => percent ? formatElapsed(this.elapsedAt(percent)) : '0');
    const label = (percent, i) => svg('text', { x: percent + '%', y: 10, 'text-anchor': anchors[percent] ?? 'middle' },
      texts[i] === texts[i - 1] ? '' : texts[i]);
    return svg('svg', { class: 'track', 'aria-hidden': 'true' }, ...tickPercents.map(label),
      ...tickPercents.map(percent => svg('line', { class: 'tick', x1: percent + '%', x2: percent + '%', y1: 16, y2: 26 })),
      ...this.shortened.map(p => svg('line', { class: 'shortened', x1: p.x + '%', x2: p.x + p.width + '%', y1: 22, y2: 22 })));
  }
}

// rowID stays the same while a job advances.
export const rowID = row => [row.at, row.call ?? `${row.kind} ${row.name}`].join(' ');

// childRank puts the children first that an operator looks for.
function childRank({ status }) {
  if (status === 'dead') return 0;
  if (isUnfinished(status)) return 1;
  return status === 'succeeded' ? 3 : 2;
}

export function visibleChildren(row, expanded) {
  const sorted = (row.children ?? []).toSorted((a, b) => childRank(a) - childRank(b));
  return expanded.has(rowID(row)) ? sorted : sorted.slice(0, foldedChildren);
}

export const countDead = (children = []) => children.filter(child => child.status === 'dead').length;

function stateText({ state, attempts, children }) {
  const dead = countDead(children);
  if (dead) return `${state}, with ${plural(dead, 'dead child', 'dead children')}`;
  if (state === 'retrying' && attempts) return `retrying after ${plural(attempts, 'failure')}`;
  return attempts > 1 ? `${state} after ${int(attempts)} attempts` : state;
}

const line = (axis, row, title) => el('div', { class: 'step', 'data-state': countDead(row.children) ? 'dead' : row.state },
  el('p', { class: 'title' }, ...title),
  el('p', { class: 'outcome' }, el('span', {}, stateText(row)), ' ', el('bdi', { class: 'mono quiet' }, clip(row.text ?? '', maxPreviewLength))),
  axis.track(row),
  el('p', { class: 'took' }, row.open || row.end ? formatElapsed(axis.endOf(row) - row.at) : ''));

function childLine(axis, parent, { queue, event, status = 'enqueued', text, end }, index) {
  const open = isUnfinished(status);
  const state = status === 'ready' ? 'ready or running' : stateName(status);
  const link = el('a', { class: 'child', href: jobURL(queue, queueGroup, event), title: event.messageId }, 'child ' + index);
  return line(axis, { kind: 'step', at: parent.at, state, text, end, open }, [link]);
}

const textLabels = { failed: 'Error', rewound: 'Note' };

const details = row => el('dl', { class: 'facts' },
  ...fact('Name', el('bdi', {}, printable(row.name))),
  ...fact(row.open || row.end ? 'Began' : 'Stored', formatUTC(row.at)),
  ...fact('Last attempt', row.attempts > 1 && formatUTC(row.start)),
  ...fact('Ended', formatUTC(row.end)),
  ...fact(row.kind === 'sleep' ? 'Until' : 'Timeout', formatUTC(row.until)),
  ...fact('Error type', row.errorType),
  ...fact(textLabels[row.state] ?? 'Value', row.text && el('pre', { dir: 'auto', tabindex: 0 }, prettyJSON(row.text))));

function item(axis, row, expanded, rewindable) {
  const id = rowID(row), children = visibleChildren(row, expanded);
  const toggle = (...content) => el('button', { type: 'button', class: 'plain', 'aria-expanded': String(expanded.has(id)) }, ...content);
  const hasMore = row.children?.length > children.length;
  const offersRewind = rewindable.has(row) && (expanded.has(id) || row.state === 'failed');
  return el('li', { 'data-id': id },
    line(axis, row, [toggle(el('bdi', {}, printable(row.name))), el('span', { class: 'quiet' }, row.kind)]),
    expanded.has(id) ? details(row) : '',
    offersRewind ? el('p', { class: 'rewind', 'data-needs': 'subscribe' }, el('button', { type: 'button', 'data-action': 'rewind' }, 'Retry from here…')) : '',
    ...children.map(child => childLine(axis, row, child, row.children.indexOf(child))),
    hasMore ? el('p', { class: 'more' }, toggle(`Show all ${int(row.children.length)} children`)) : '');
}

// stepsView returns the elements of the chart. expanded has the data-id of each row that shows its
// details. The axis starts with the first row, or at originMs if that is given and earlier. The rows
// in rewindable have the button "Retry from here" if they have failed or are expanded.
export function stepsView(rows, originMs, expanded, rewindable) {
  const axis = new Axis(rows, originMs);
  const head = el('div', { class: 'step ruler' }, el('p', { class: 'title' }, 'Name'), el('p', { class: 'outcome' }, 'Outcome'), axis.ruler(), el('p', { class: 'took' }, 'Duration'));
  return [
    el('div', { class: 'steps' }, head, el('ol', {}, ...rows.map(row => item(axis, row, expanded, rewindable)))),
    axis.shortened.length ? el('p', { class: 'foot' }, 'Where the time axis is dotted, a long period is drawn shorter.') : '',
  ];
}
