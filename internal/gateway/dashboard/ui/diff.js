// Shows a value, or the difference between two values. Whatever it omits is marked, and can be expanded.
import { prettyJSON } from './events.js';
import { el, int, plural, printable, toHex, toText } from './words.js';

// Above maxEdits, a diff replaces all lines between the first and the last change.
const maxEdits = 1000;
const contextLines = 3, minFoldedLines = 10, maxRunLength = 100_000;

// forms returns the texts that can represent a value, the most readable first.
function* forms(bytes) {
  const text = toText(bytes), shown = text && printable(text);
  yield shown && prettyJSON(shown);
  yield shown;
  yield toHex(bytes);
}

// linesOf returns the lines of one or two values, in the first form that all have, and that hides no difference.
function linesOf(values) {
  const sources = values.map(base64 => forms(Uint8Array.fromBase64(base64)));
  for (;;) {
    const texts = sources.map(source => source.next().value);
    const hidesChange = values.length > 1 && values[0] !== values[1] && texts[0] === texts[1];
    if (!texts.includes(undefined) && !hidesChange) return texts.map(text => text ? text.split('\n') : []);
  }
}

// shortestEdit is Myers's algorithm. It returns [sign, line] pairs, where the sign is ' ' for a common
// line, '−' for a line only in p and '+' for one only in q. It returns null above maxEdits.
function shortestEdit(p, q) {
  // rounds[d] maps each diagonal x - y to the end x of its furthest path with d edits.
  const rounds = [];
  for (let d = 0; d <= maxEdits; d++) {
    const previous = rounds.at(-1) ?? new Map([[1, { x: 0 }]]), round = new Map();
    for (let k = -d; k <= d; k += 2) {
      const adds = k === -d || (k !== d && previous.get(k - 1).x < previous.get(k + 1).x);
      const start = adds ? previous.get(k + 1).x : previous.get(k - 1).x + 1;
      let x = start;
      while (x < p.length && x - k < q.length && p[x] === q[x - k]) x++;
      round.set(k, { start, x, adds });
      if (x >= p.length && x - k >= q.length) return trace([...rounds, round], k, p, q);
    }
    rounds.push(round);
  }
  return null;
}

// trace follows the path that ends on the diagonal k back to its start.
function trace(rounds, k, p, q) {
  const pairs = [];
  for (let d = rounds.length - 1; d >= 0; d--) {
    const { start, x, adds } = rounds[d].get(k);
    for (let i = x - 1; i >= start; i--) pairs.push([' ', p[i]]);
    if (d > 0) pairs.push(adds ? ['+', q[start - k - 1]] : ['−', p[start - 1]]);
    k += adds ? 1 : -1;
  }
  return pairs.reverse();
}

// diff returns runs of lines with the same sign, as { sign, lines }.
export function diff(p, q) {
  const shorter = Math.min(p.length, q.length);
  let head = 0, tail = 0;
  while (head < shorter && p[head] === q[head]) head++;
  while (head + tail < shorter && p.at(-1 - tail) === q.at(-1 - tail)) tail++;
  const [removed, added] = [p, q].map(lines => lines.slice(head, lines.length - tail));
  const signed = (sign, lines) => lines.map(line => [sign, line]);
  const middle = shortestEdit(removed, added) ?? [...signed('−', removed), ...signed('+', added)];
  const runs = [];
  for (const [sign, line] of [...signed(' ', p.slice(0, head)), ...middle, ...signed(' ', p.slice(p.length - tail))]) {
    if (runs.at(-1)?.sign !== sign) runs.push({ sign, lines: [] });
    runs.at(-1).lines.push(line);
  }
  return runs;
}

// expander returns a button that replaces itself with the elements that expand returns.
function expander(label, expand) {
  const button = el('button', { type: 'button', class: 'plain' }, label);
  button.addEventListener('click', () => button.replaceWith(...expand()));
  return button;
}

const tags = { ' ': 'span', '−': 'del', '+': 'ins' };

// block returns the elements of a run. A browser takes seconds to lay out several megabytes.
function block(sign, lines, showsSign = true) {
  const text = lines.map(line => showsSign ? `${sign} ${line}` : line).join('\n');
  const first = el(tags[sign], {}, text.slice(0, maxRunLength));
  if (text.length <= maxRunLength) return lines.length ? [first] : [];
  return [first, expander(`Show the remaining ${int(text.length - maxRunLength)} characters`, () => {
    first.textContent = text;
    return [];
  })];
}

// folded returns the elements of unchanged lines, and shows only those next to a change.
function folded(lines, isFirst, isLast) {
  const from = isFirst ? 0 : contextLines, to = lines.length - (isLast ? 0 : contextLines);
  if (to - from < minFoldedLines) return block(' ', lines);
  return [
    ...block(' ', lines.slice(0, from)),
    expander(`Show ${plural(to - from, 'unchanged line')}`, () => block(' ', lines.slice(from, to))),
    ...block(' ', lines.slice(to)),
  ];
}

// valueView returns the elements of a pre.diff that shows a base64-encoded value.
export const valueView = value => block(' ', linesOf([value])[0], false);

// diffView is like valueView, but shows how one value differs from an earlier one.
export function diffView(before, after) {
  if (before === after) return valueView(after);
  const runs = diff(...linesOf([before, after]));
  return runs.flatMap(({ sign, lines }, i) => sign === ' ' ? folded(lines, i === 0, i === runs.length - 1) : block(sign, lines));
}
