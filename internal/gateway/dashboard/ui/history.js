// Decodes the history of a workflow, which clients/workflow-history.md specifies, into one row
// for each call. record.js describes the rows.
import { decodeBytes, parseJSON, printable } from './words.js';

// A restart has its own version, so that older workers do not run the job from its first arguments.
const isKnown = entry => entry.version === (entry.restart ? 2 : 1);

const openStates = { sleep: 'sleeping', receive: 'waiting', children: 'waiting' };
const endStates = { sleep: 'slept', receive: 'timed out' };

const valueText = value => value === undefined ? '' : printable(JSON.stringify(value));

// describeCall returns a call's name for display. A history names a receive by its signals and a counter.
export function describeCall(call) {
  const [, names, earlier] = call.match(/^receive (.*) (\d+)$/s) ?? [];
  if (!names) return printable(call);
  return printable(`wait for ${names.replaceAll(',', ' or ')}`) + (+earlier ? ` (no. ${+earlier + 1})` : '');
}

class HistoryReader {
  rows = [];
  open = new Map(); // by call
  received = new Set(); // the indexes of signals
  restart; // { run, args, at }, unless this is the first run

  constructor(signals) { this.signals = signals; }

  read(entry, storedMs) {
    if (entry.restart) this.restart = { run: +entry.restart.run, args: valueText(entry.restart.args), at: +storedMs };
    if (entry.rewound) this.rewind(entry.rewound, storedMs);
    for (const { call, at, until, names } of entry.began ?? []) {
      if (call.startsWith('changed ')) continue;
      const row = this.row(call, at);
      row.until = +until || 0;
      row.signals = names?.map(String);
      if (names) row.name = names.join(' or ');
    }
    if (entry.published) {
      const { call, queue, idPrefix, hashes = [], keys = [] } = entry.published;
      this.row(call, storedMs).children = hashes.map((_, i) => childOf(queue, idPrefix, i, atob(keys[i] ?? '')));
    }
    if (entry.collected) this.collect(this.row(entry.collected.call, storedMs), entry.collected.results ?? []);
    for (const [call, attempts] of Object.entries(entry.retrying ?? {})) {
      Object.assign(this.row(call, storedMs), { state: 'retrying', attempts });
    }
    for (const outcome of entry.outcomes ?? []) {
      if (outcome.cancel) this.cancel(+outcome.end);
      else this.end(outcome);
    }
  }

  // row returns the row of an open call. A step that runs again after its job was dead gets a new one.
  row(call, at) {
    if (!this.open.has(call)) {
      const [, kind, name] = call.match(/^(step|transaction|sleep|receive|children) (.*)$/s);
      const row = { call, kind, name, at: +at, state: openStates[kind] ?? 'started', open: true };
      this.open.set(call, row);
      this.rows.push(row);
    }
    return this.open.get(call);
  }

  collect({ children = [] }, results) {
    for (const { index = 0, status, value, error } of results) {
      const child = children.at(index);
      child.status = status === 'too_large' ? 'succeeded' : String(status);
      child.text = error ? printable(error) : valueText(value);
    }
  }

  end({ call, start, end, attempts, value, error, signal }) {
    const row = this.row(call, start ?? end);
    this.open.delete(call);
    Object.assign(row, { open: false, start: +start || 0, end: +end, attempts, text: valueText(value) });
    row.state = endStates[row.kind] ?? 'done';
    if (error) Object.assign(row, { state: 'failed', text: printable(error.message ?? ''), errorType: printable(error.type ?? '') });
    if (signal !== undefined) {
      this.received.add(signal);
      const { name, value } = this.signals[signal] ?? { name: '' }; // Signals can expire before the record.
      Object.assign(row, { state: 'received', text: `${printable(name)} ${decodeBytes(value)}`.trim() });
    }
  }

  rewind({ from = '', discarded = [] }, storedMs) {
    // A rewind gives each open step all its attempts again.
    for (const row of this.open.values()) {
      if (row.state === 'retrying') Object.assign(row, { state: 'started', attempts: undefined });
    }
    const text = `from ${describeCall(from)}` + (discarded.length ? `; discarded ${discarded.map(describeCall).join(', ')}` : '');
    this.rows.push({ kind: 'note', name: 'Retry', state: 'rewound', at: +storedMs, text });

    // A failed step keeps its beginning in the history, but has not been running since then.
    const failed = this.open.get(from);
    if (failed?.state !== 'started') return;
    this.rows.splice(this.rows.indexOf(failed), 1);
    this.rows.push(Object.assign(failed, { at: +storedMs }));
  }

  cancel(end) {
    for (const row of this.open.values()) Object.assign(row, { open: false, state: 'cancelled', end });
    this.open.clear();
  }
}

// childOf returns an element of a row's children. Each character of key is one byte.
export const childOf = (queue, idPrefix, index, key) => ({
  queue: String(queue), event: { messageId: `${idPrefix}-${index}`, orderingKey: btoa(key), search: false },
});

// readHistory returns the fields rows, received and restart of HistoryReader. It returns null unless
// the steps of a JobRecord are a valid history of the known versions.
export function readHistory({ steps = [], signals = [], failures = 0 }) {
  if (!steps.length || steps.some((step, n) => step.name !== '#' + n)) return null;
  const reader = new HistoryReader(signals);
  try {
    for (const step of steps) {
      const entry = parseJSON(step.value);
      if (!isKnown(entry)) return null;
      reader.read(entry, step.atMs);
    }
  } catch {
    return null; // The node stores any bytes that a worker sends.
  }
  for (const row of reader.open.values()) {
    if (row.state === 'retrying') row.attempts += failures;
  }
  return reader.rows.every(row => Number.isFinite(row.at + (row.end ?? 0))) ? reader : null;
}
