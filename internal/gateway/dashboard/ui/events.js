// What the pages ask about the events and the groups of a topic.
import { call } from './api.js';
import { now, printable, DAY } from './words.js';

// bar returns a count as the charts have it.
export const toBar = (c, kind) => ({ start: +c.startMs, [kind]: +c.count, unsettled: +(c.waiting ?? 0), dead: +(c.dead ?? 0), estimated: c.estimated });

// counted returns how many events fell due, or will, in each step of [from, to), and what became of them.
export async function countEvents(topic, from, to, step) {
  const count = states => call('Events/Count', { topic, filter: { states, fromMs: Math.max(1, from), toMs: to }, stepMs: Math.min(step, DAY), outcomes: true });
  const [due, pending] = await Promise.all([
    from < now() ? count('EVENT_STATES_DUE') : {},
    to > now() ? count('EVENT_STATES_PENDING') : {},
  ]);
  const list = (response, kind) => (response.counts ?? []).map(c => toBar(c, kind));
  return [...list(due, 'due'), ...list(pending, 'pending')];
}

// states are those of a group in a partition, the worst first: in words, whether the group gets no further, and then in one word, and
// what helps.
export const states = {
  GROUP_STATE_PAUSED: ['Paused', true, 'Paused', 'Resume the group, and its members get them.'],
  GROUP_STATE_RETRY_FULL: ['Full: too many events wait to be tried again', true, 'Failing', 'See what the members\' logs say, or the errors of the dead letters below.'],
  GROUP_STATE_WINDOW_FULL: ['Full: one event holds up too many that are done', true, 'Full', 'A member has had the oldest event for long. See what it does with it.'],
  GROUP_STATE_MEMORY: ['Full: members have too many events', true, 'Full', 'Members take more than they ack. Start more of them, or have them take less at once.'],
  GROUP_STATE_NO_MEMBERS: ['Nobody subscribes', true, 'Unread', 'Start a subscriber, and it gets them.'],
  GROUP_STATE_RUNNING: ['Running', false],
};

// named returns how people call an event: by its message id or, if it has none, by its place.
export const eventName = e => e.messageId ? printable(e.messageId) : `${e.partition ?? 0}/${e.position.dueMs}-${e.position.sequence ?? 0}`;

// pretty returns JSON with a line for each field. Other text stays as it is, also JSON with numbers that a browser would round.
export function prettyJSON(text) {
  try {
    const v = JSON.parse(text);
    return JSON.stringify(v) === text ? JSON.stringify(v, null, 2) : text;
  } catch {
    return text;
  }
}

// groupsOf returns how far some groups of a topic are, by name.
export async function groupsOf(topic, after, limit) {
  const { groups = [] } = await call('Groups/List', { topic, after, limit });
  return Promise.all(groups.map(async ({ name }) => {
    const { partitions = [] } = await call('Groups/Describe', { topic, group: name });
    const sum = k => partitions.reduce((n, p) => n + (+p[k] || 0), 0), oldest = partitions.map(p => +p.oldestMs).filter(Boolean);
    const worst = Object.keys(states).find(s => partitions.some(p => p.state === s));
    const [state, blocked] = states[worst] ?? ['Unknown', false];
    return {
      name, worst, state, lag: sum('lag'), more: partitions.some(p => p.lagMore), oldest: oldest.length ? Math.min(...oldest) : 0,
      inFlight: sum('inFlight'), retrying: sum('retrying'), dead: sum('dead'), stalled: blocked && sum('lag') > 0,
    };
  }));
}
