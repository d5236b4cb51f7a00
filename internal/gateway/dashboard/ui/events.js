// Queries and formatting for the events and consumer groups of a topic, shared by several pages.
import { call } from './api.js';
import { backlogOf } from './backlog.js';
import { now, printable, decodeBytes, DAY } from './words.js';

// toBar converts an EventCount of the API to the form that Timeline uses. kind is 'due' or
// 'pending'.
export const toBar = (c, kind) => ({ start: +c.startMs, [kind]: +c.count, unsettled: +(c.waiting ?? 0), dead: +(c.dead ?? 0), estimated: c.estimated });

// countEvents returns the numbers of due and pending events in each step of [from, to). The counts
// of due events also specify how many are unsettled or dead-lettered.
export async function countEvents(topic, from, to, step) {
  const count = states => call('Events/Count', { topic, filter: { states, fromMs: Math.max(1, from), toMs: to }, stepMs: Math.min(step, DAY), outcomes: true });
  const [due, pending] = await Promise.all([
    from < now() ? count('EVENT_STATES_DUE') : {},
    to > now() ? count('EVENT_STATES_PENDING') : {},
  ]);
  const list = (response, kind) => (response.counts ?? []).map(c => toBar(c, kind));
  return [...list(due, 'due'), ...list(pending, 'pending')];
}

// states describes the states that a group can have in a partition, ordered from worst to best.
// Each entry is [description, whether delivery is blocked, one-word label, remedy].
export const states = {
  GROUP_STATE_PAUSED: ['Paused', true, 'Paused', 'Resume it to continue delivery.'],
  GROUP_STATE_RETRY_FULL: ['The retry list is full', true, 'Failing', 'Check the logs of the group members, or the errors of the jobs below.'],
  GROUP_STATE_WINDOW_FULL: ['The ack window is full', true, 'Full', 'Too many events were acked after one that is still unacked. Check the member that holds the oldest event.'],
  GROUP_STATE_MEMORY: ['Too many events are unacked', true, 'Full', 'Members receive events faster than they ack them. Start more members, or reduce their prefetch.'],
  GROUP_STATE_NO_MEMBERS: ['No worker or subscriber', true, 'Stalled', 'Start one to continue delivery.'],
  GROUP_STATE_RATE_LIMITED: ['At its rate limit', false],
  GROUP_STATE_IN_FLIGHT_LIMITED: ['At its limit of events in flight', false],
  GROUP_STATE_KEY_LIMITED: ['At its limit per key', false],
  GROUP_STATE_RUNNING: ['Running', false],
};

// eventName returns the display name of an event: its message ID or, if it has none, its partition
// and position.
export const eventName = e => e.messageId ? printable(e.messageId) : `${e.partition ?? 0}/${e.position.dueMs}-${e.position.sequence ?? 0}`;

// headerText returns the value of an event's header, or '' if it has none.
export const headerText = (e, name) => decodeBytes(e.headers?.find(h => h.name === name)?.value);

const workflowPrefix = 'almanac.workflow/';

export const isWorkflow = e => headerText(e, 'task').startsWith(workflowPrefix);

// taskName returns the name of an event's task or workflow, or '' if it has none.
export const taskName = e => headerText(e, 'task').slice(isWorkflow(e) ? workflowPrefix.length : 0);

// argumentsText returns an event's payload, which for a task has no envelope.
export function argumentsText(e, maxBytes) {
  const text = decodeBytes(e.payload, maxBytes);
  return taskName(e) ? withoutEnvelope(text) : text;
}

// withoutEnvelope returns the positional arguments in a task's payload, or the whole payload if it has more.
export function withoutEnvelope(text) {
  const [, list] = text.match(/^\{"args":(\[.*\])(?:,"kwargs":\{\})?\}$/s) ?? [];
  try {
    if (list) return JSON.parse(list).length > 1 ? list : list.slice(1, -1);
  } catch { /* The payload has further fields. */ }
  return text;
}

const maxIndentation = 40;

// prettyJSON indents JSON, and returns any other text unchanged. It changes only the white space
// between tokens, because JavaScript would round numbers and reorder fields.
export function prettyJSON(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const newline = () => '\n' + '  '.repeat(Math.min(depth, maxIndentation));
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, token => {
    switch (token) {
      case '{': case '[':
        depth++;
        return token + newline();
      case '}': case ']':
        depth--;
        return newline() + token;
      case ',': return token + newline();
      case ':': return ': ';
      default: return token.trim();
    }
  });
}

// groupsOf returns the progress of up to limit groups of a topic, summed over all partitions. The
// groups are sorted by name, starting after the name in the parameter after.
export async function groupsOf(topic, after, limit) {
  const { groups = [] } = await call('Groups/List', { topic, after, limit });
  return Promise.all(groups.map(async ({ name }) => {
    const { partitions = [] } = await call('Groups/Describe', { topic, group: name });
    const sum = k => partitions.reduce((n, p) => n + (+p[k] || 0), 0);
    const backlog = await backlogOf(topic, name, partitions);
    const worst = Object.keys(states).find(s => partitions.some(p => p.state === s));
    const [state, blocked] = states[worst] ?? ['Unknown', false];
    return {
      name, worst, state, lag: backlog.count, more: backlog.more, oldest: backlog.since,
      inFlight: sum('inFlight'), retrying: sum('retrying'), dead: sum('dead'), stalled: blocked && backlog.count > 0,
    };
  }));
}
