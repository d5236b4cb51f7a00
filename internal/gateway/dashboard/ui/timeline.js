// SVG charts: the timeline of events by due time, and the small charts in tables and side panels.
import { $, $$, svg, int, formatClock, formatDate, year, months, formatInterval, now, render, SECOND, MINUTE, HOUR, DAY } from './words.js';

// steps are the possible durations of a bar, ticks the possible intervals between axis labels, and
// spans the zoom levels. All are in milliseconds.
const steps = [SECOND, 5 * SECOND, 15 * SECOND, MINUTE, 5 * MINUTE, 15 * MINUTE, HOUR, 2 * HOUR, 6 * HOUR, DAY, 7 * DAY];
const ticks = [5 * SECOND, 10 * SECOND, 15 * SECOND, 30 * SECOND, MINUTE, 5 * MINUTE, 10 * MINUTE, 15 * MINUTE, 30 * MINUTE, HOUR, 2 * HOUR, 3 * HOUR, 6 * HOUR, 12 * HOUR, DAY, 2 * DAY, 7 * DAY];
const spans = { hours: 2 * HOUR, hour: HOUR, day: DAY, week: 7 * DAY, month: 30 * DAY, year: 365 * DAY };
const minSpan = MINUTE;
const stepName = step => ({ [SECOND]: 'second', [MINUTE]: 'minute', [HOUR]: 'hour', [DAY]: 'day', [7 * DAY]: 'week' })[step] || (step < MINUTE ? step / SECOND + ' s' : step < HOUR ? step / MINUTE + ' min' : step / HOUR + ' hours');
// Weekly bars start on Mondays. The first Monday of Unix time was 4 days after the epoch.
const MONDAY = 4 * DAY;
const floor = (t, step) => step === 7 * DAY ? Math.floor((t - MONDAY) / step) * step + MONDAY : Math.floor(t / step) * step;

// niceCeiling rounds v up to a round number, at least 4, for use as the maximum of an axis.
export function niceCeiling(v) {
  const p = 10 ** Math.floor(Math.log10(Math.max(v, 1)));
  return Math.max(4, [1, 1.2, 1.6, 2, 2.4, 3, 4, 5, 6, 8, 10].map(k => k * p).find(k => k >= v));
}

function monthStarts(a, b) {
  const out = [], d = new Date(a);
  for (let y = d.getUTCFullYear(), m = d.getUTCMonth() + 1; ; m++) { const t = Date.UTC(y, m, 1); if (t >= b) return out; out.push(t); }
}

// Timeline is a bar chart of events by due time, with due events to the left of the current time
// and pending events to the right. It is interactive unless its box has the class "still".
export class Timeline {
  // count(from, to, step) returns the event counts of each step, like countEvents in events.js. The
  // chart calls changed when it needs new data, and picked when the user selects a bar.
  constructor(box, { count, changed = () => {}, picked = () => {} }) {
    Object.assign(this, { box, count, changed, picked, passive: box.classList.contains('still'), span: spans[box.dataset.span], follow: true });
    this.past = this.passive ? 0.5 : 0.25;
    this.svg = svg('svg', this.passive ? { role: 'img' } : { role: 'slider', tabindex: 0, 'aria-label': 'Events by due time. Arrow keys select a bar; plus and minus zoom.' });
    $('.plot', box).append(this.svg);
    if (!this.passive) this.listen();
    new ResizeObserver(() => this.changed()).observe(this.svg.parentNode);
  }

  get width() { return this.svg.parentNode.clientWidth; }

  // load fetches the event counts for the visible interval and redraws the chart.
  async load() {
    if (this.follow) this.from = now() - this.span * this.past;
    if (!this.width) return; // hidden; the resize observer triggers a load once the chart is visible
    const a = this.from, b = a + this.span, narrow = this.width < 700;
    const step = steps.find(s => s / this.span * this.width >= (narrow || s >= 2 * HOUR ? 2.9 : 6)) || 7 * DAY;
    const first = floor(a, step), bars = [];
    for (let s = first; s < b; s += step) bars.push({ s, due: 0, pending: 0, unsettled: 0, dead: 0 });
    for (const c of await this.count(first, first + bars.length * step, step)) {
      const bar = bars[Math.floor((c.start - first) / step)];
      if (!bar) continue;
      for (const k of ['due', 'pending', 'unsettled', 'dead']) bar[k] += c[k] ?? 0;
      bar.estimated ||= c.estimated;
    }
    this.shown = { a, b, step, bars };
    this.draw();
  }

  zoom(ms, centre) {
    this.span = Math.min(Math.max(ms, minSpan), spans.year);
    this.follow = centre === undefined;
    if (!this.follow) this.from = centre - this.span / 2;
    this.pick(null);
    this.changed();
  }
  move(by) { this.follow = false; this.from += by * this.span; this.changed(); }
  timeAt(x) { const rect = this.svg.getBoundingClientRect(), { a, b } = this.shown; return a + (x - rect.left) / rect.width * (b - a); }
  pick(t) {
    const { step } = this.shown ?? {};
    this.chosen = t === null ? null : [floor(t, step), floor(t, step) + step];
    this.picked(this.chosen);
  }

  listen() {
    let from = null;
    const g = this.svg, ready = f => e => { if (this.shown) f(e); };
    g.addEventListener('pointerdown', ready(e => { from = e.clientX; g.setPointerCapture(e.pointerId); }));
    g.addEventListener('pointermove', ready(e => {
      this.hover = this.timeAt(e.clientX);
      this.drag = from !== null && Math.abs(e.clientX - from) > 6 ? [this.timeAt(Math.min(from, e.clientX)), this.timeAt(Math.max(from, e.clientX))] : null;
      this.draw();
    }));
    g.addEventListener('pointerup', ready(e => {
      if (this.drag) { const [a, b] = this.drag; this.drag = null; this.zoom(b - a, (a + b) / 2); } else if (from !== null) { this.pick(this.timeAt(e.clientX)); this.draw(); }
      from = null;
    }));
    g.addEventListener('pointercancel', () => { from = this.drag = null; });
    g.addEventListener('pointerleave', () => { this.hover = null; this.draw(); });
    g.addEventListener('focus', () => this.draw());
    g.addEventListener('blur', () => this.draw());
    g.addEventListener('keydown', ready(e => {
      const { a, b, step } = this.shown, t = this.chosen ? this.chosen[0] : floor(now(), step), by = { ArrowLeft: -1, ArrowRight: 1, PageUp: -10, PageDown: 10 }[e.key];
      if (by) { const to = t + by * step; if (to < a) this.move(-0.5); if (to >= b) this.move(0.5); this.pick(to); this.draw(); }
      else if (e.key === 'Home') { this.follow = true; this.pick(now()); this.changed(); }
      else if (e.key === '+' || e.key === '=') this.zoom(this.span / 3, t);
      else if (e.key === '-') this.zoom(this.span * 3, t);
      else return;
      e.preventDefault();
    }));
    $$('[data-zoom]', this.box).forEach(b => b.addEventListener('click', () => this.zoom(spans[b.dataset.zoom])));
    $$('[data-move]', this.box).forEach(b => b.addEventListener('click', () => +b.dataset.move ? this.move(+b.dataset.move) : this.zoom(this.span)));
  }

  // lateness sets the maximum delivery lateness of each minute in the last hour.
  set lateness(list) { this.late = list; this.draw(); }

  draw() {
    const W = this.width;
    if (!W || !this.shown) return;
    const { a, b, step, bars } = this.shown, t = now(), narrow = W < 700, scale = parseFloat(getComputedStyle(document.documentElement).fontSize) / 16;
    const late = (this.late ?? []).filter(m => m.ms && m.start + MINUTE > a && m.start < b);
    const top = 38 * scale, strip = late.length ? 66 * scale : 0, h = this.box.dataset.height * scale - top - 20 * scale, base = top + h, full = base + 20 * scale + strip;
    const x = v => (v - a) / (b - a) * W, out = [], put = (...v) => out.push(svg(...v));
    const max = niceCeiling(Math.max(...bars.map(v => v.due + v.pending)) * 1.02), y = v => base - v / max * h;
    const nowX = Math.min(Math.max(x(t), 0), W), nowVisible = t > a && t < b;
    if (nowX > 0) put('rect', { class: 'then', x: 0, y: top, width: nowX, height: h });
    for (const v of [max / 2, max]) put('line', { class: 'grid', x1: 0, x2: W, y1: y(v), y2: y(v) });
    this.axis(put, x, base, scale, narrow);
    const barWidth = x(a + step), gap = barWidth > 12 ? 2 : barWidth > 5 ? 1 : 0.6;
    // A stacked segment has a gap below it, so that segments are distinguishable without colour.
    const bar = (kind, s, e, from, n) => {
      const x0 = Math.max(x(s), 0) + gap / 2, x1 = Math.min(x(e), W) - gap / 2, high = Math.max(y(from) - y(from + n), 1);
      if (n > 0 && x1 > x0) put('rect', { class: 'bar-' + kind, x: x0, width: x1 - x0, y: y(from) - high, height: from ? Math.max(high - 1.5, 1) : high });
    };
    for (const { s, due, pending, unsettled, dead } of bars) {
      // The bar that contains the current time is split into a due and a pending part. Both parts
      // are drawn at the height of the bar's total.
      const spansNow = due && pending, stretch = spansNow ? (due + pending) / due : 1, done = due - unsettled - dead, end = Math.min(t, s + step);
      bar('past', s, end, 0, done * stretch);
      bar('late', s, end, done * stretch, unsettled * stretch);
      bar('fail', s, end, (done + unsettled) * stretch, dead * stretch);
      bar('future', spansNow ? t : s, s + step, 0, spansNow ? due + pending : pending);
    }
    if (strip) this.drawLateness(put, x, late, nowX, full - 2, 42 * scale, scale);
    put('line', { class: 'grid', x1: 0, x2: W, y1: base, y2: base });
    const right = narrow && nowX > 0 && nowX < 140;
    put('text', { x: right ? W : 0, y: top - 5, 'text-anchor': right ? 'end' : 'start' }, int(max) + ' per ' + stepName(step));
    const sum = k => bars.reduce((n, v) => n + v[k], 0), about = bars.some(v => v.estimated) ? 'about ' : '';
    const total = (k, label) => this.counting ? 'counting…' : `${about}${int(sum(k))} ${label}`;
    const pending = total('pending', 'pending'), due = total('due', 'fell due');
    if (nowVisible) {
      put('line', { class: 'now', x1: nowX, x2: nowX, y1: 20 * scale, y2: strip ? full : base });
      put('text', { class: 'nowlabel', x: nowX, y: 14 * scale, 'text-anchor': 'middle' }, narrow ? 'now' : 'now ' + formatClock(t, true));
      if (nowX > 170) put('text', { x: nowX - (narrow ? 20 : 52) * scale, y: 14 * scale, 'text-anchor': 'end' }, due);
      put('text', { class: 'tocome', x: nowX + (narrow ? 22 : 52) * scale, y: 14 * scale }, pending);
    } else put('text', { class: sum('pending') ? 'tocome' : '', x: 0, y: 14 * scale }, sum('pending') ? pending : due);
    if (this.chosen) put('rect', { class: 'mark', x: x(this.chosen[0]) - 1, width: x(this.chosen[1]) - x(this.chosen[0]) + 2, y: top, height: base - top });
    if (this.drag) put('rect', { class: 'brush', x: x(this.drag[0]), width: x(this.drag[1]) - x(this.drag[0]), y: top, height: base - top });
    this.svg.setAttribute('height', full);
    this.svg.setAttribute('viewBox', `0 0 ${W} ${full}`);
    this.svg.replaceChildren(...out);
    if (this.passive) this.svg.setAttribute('aria-label', `${due} and ${pending}, ${formatInterval(a, b)}`);
    else this.updateReadout();
  }

  // drawLateness draws the delivery lateness of each minute below the bars. Lateness spans several
  // orders of magnitude, so the scale is logarithmic.
  drawLateness(put, x, late, nowX, bottom, height, scale) {
    const y = ms => bottom - Math.log10(Math.max(ms, 1)) / 6 * height, narrow = nowX < 110;
    for (const ms of [1, 1000]) put('line', { class: 'grid', x1: 0, x2: nowX, y1: y(ms), y2: y(ms) });
    put('text', { x: 0, y: y(1000) - 4 }, narrow ? '1 s late' : '1 s');
    if (!narrow) put('text', { x: 0, y: bottom - height - 4 * scale }, 'Max lateness');
    for (const m of late) put('rect', { class: m.ms > 1000 ? 'bar-late' : 'bar-past', x: x(m.start), width: Math.max(x(m.start + MINUTE) - x(m.start), 1.5), y: y(m.ms) - 1.5, height: 3 });
  }

  axis(put, x, base, scale, narrow) {
    const { a, b } = this.shown, W = this.width, minSpacing = (narrow ? 62 : 84) * scale, tick = ticks.find(s => x(a + s) >= minSpacing);
    let marks = [], label = s => new Date(s).getUTCMonth() ? months[new Date(s).getUTCMonth()] : String(year(s));
    if (tick) {
      for (let s = floor(a, tick) + tick; s < b; s += tick) marks.push(s);
      label = s => tick < DAY && s % DAY ? formatClock(s, tick < MINUTE) : tick < DAY ? formatDate(s) : new Date(s).getUTCDate() + ' ' + months[new Date(s).getUTCMonth()];
    } else {
      marks = monthStarts(a, b);
      if (x(a + 30 * DAY) < 40 * scale) marks = marks.filter(s => new Date(s).getUTCMonth() % 3 === 0);
    }
    for (const s of marks) {
      const word = label(s), half = word.length * 3.4 * scale;
      put('line', { class: 'grid', x1: x(s), x2: x(s), y1: base, y2: base + 4 });
      if (x(s) > half && x(s) < W - half) put('text', { x: x(s), y: base + 16 * scale, 'text-anchor': 'middle', class: s % DAY === 0 && tick < DAY || !tick && word.length === 4 ? 'strong' : '' }, word);
    }
  }

  // updateReadout describes the hovered or selected bar in the line below the chart. It also
  // updates the zoom buttons and the slider's ARIA attributes.
  updateReadout() {
    const { a, b, step, bars } = this.shown;
    const describe = v => [formatInterval(v.s, v.s + step), v.due && int(v.due) + ' fell due', v.unsettled && int(v.unsettled) + ' unacked', v.dead && int(v.dead) + ' dead-lettered', (v.pending || !v.due) && int(v.pending) + ' pending', v.estimated && 'estimated'].filter(Boolean).join(' · ');
    const barAt = t => bars.find(v => v.s === floor(t, step)), active = this.hover && barAt(this.hover) || this.chosen && barAt(this.chosen[0]);
    render($('.readout', this.box), this.drag ? 'Zoom to ' + formatInterval(...this.drag) : active ? describe(active)
      : this.svg.matches(':focus-visible') ? 'Arrow keys select a bar, + and − zoom, Home jumps to now' : 'Click a bar to list its events, drag to zoom');
    render($('[data-range]', this.box), formatInterval(a, b));
    $$('[data-zoom]', this.box).forEach(z => z.setAttribute('aria-pressed', this.follow && spans[z.dataset.zoom] === this.span));
    const v = this.chosen && barAt(this.chosen[0]) || barAt(now()) || bars[0];
    for (const [k, n] of Object.entries({ min: a, max: b, now: v.s })) this.svg.setAttribute('aria-value' + k, Math.round(n / 1000));
    this.svg.setAttribute('aria-valuetext', describe(v));
  }
}

// sparkline draws a topic's pending events for the next 24 hours, one bar per hour.
export function sparkline(hours) {
  const max = Math.max(...hours, 1);
  return svg('svg', { class: 'spark', viewBox: '0 0 240 20', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    svg('line', { class: 'grid', x1: 0, x2: 240, y1: 19.5, y2: 19.5 }),
    ...hours.map((n, i) => svg('rect', { class: 'bar-future', x: i * 10, width: 9, y: 19 - n / max * 18, height: n / max * 18 })));
}

// lineChart draws the last hour of a metric, with the latest point on the right. Durations (the
// option seconds) span several orders of magnitude, so their scale is logarithmic.
export function lineChart(target, points, { seconds, label, steps = 360 }) {
  const W = target.clientWidth, h = target.clientHeight, last = points.length - 1, log = v => Math.log10(Math.max(v * 1000, 1)) / 4;
  const top = seconds ? 1 : niceCeiling(Math.max(...points, 0)), y = v => h - 1 - (seconds ? Math.min(log(v), 1) : v / top) * (h - 16), x = i => W - 4 - (last - i) * (W - 4) / (steps - 1);
  const d = points.map((v, i) => (i ? 'L' : 'M') + x(i).toFixed(1) + ' ' + y(v).toFixed(1)).join('');
  target.setAttribute('aria-label', label);
  target.replaceChildren(
    svg('line', { class: 'grid', x1: 0, x2: W, y1: y(top), y2: y(top) }), svg('line', { class: 'grid', x1: 0, x2: W, y1: h - 0.5, y2: h - 0.5 }),
    ...(last < 0 ? [] : [...(seconds ? [] : [svg('path', { class: 'tracefill', d: d + `L${x(last)} ${h}L${x(0)} ${h}Z` })]),
      svg('path', { class: 'trace', d }), svg('circle', { class: 'dot', cx: x(last), cy: y(points[last]), r: 2.5 })]),
    svg('text', { x: 0, y: y(top) - 4 }, seconds ? '1 s' : int(top)));
}

// meter draws a horizontal bar that is filled to the given percentage.
export const meter = percent => svg('svg', { class: 'meter', viewBox: '0 0 100 10', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
  svg('rect', { class: 'whole', width: 100, height: 10 }), svg('rect', { class: 'bar-past', width: percent, height: 10 }));
