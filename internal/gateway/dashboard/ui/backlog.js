// The backlog of a consumer group: its jobs that could run now. The lag and the oldest due time of
// Groups/Describe also cover the retry list, in which a job may be snoozed for months.
import { call, lastOverview } from './api.js';
import { int, now } from './words.js';

// A count reads every job, so a backlog that is known to exceed maxCounted stays a lower bound.
const maxCounted = 1000;

// readySince returns since when a partition's oldest job could run, or 0 if that is unknown.
export const readySince = p => p.retrying ? 0 : +(p.oldestMs ?? 0);

function earliest(times) {
  const past = times.filter(ms => ms > 0 && ms <= now());
  return past.length ? Math.min(...past) : 0;
}

// backlogOf returns the backlog's count, whether there may be more, and since when its oldest job
// could run. That time is 0 if unknown, because the overview has only the groups furthest behind.
export async function backlogOf(topic, group, partitions) {
  const sum = k => partitions.reduce((n, p) => n + (+p[k] || 0), 0);
  if (!sum('retrying')) {
    return { count: sum('lag'), more: partitions.some(p => p.lagMore), since: earliest(partitions.map(p => +p.oldestMs)) };
  }
  const surveyed = +lastOverview.groups?.find(g => g.topic === topic && g.group === group)?.readySinceMs;
  const since = earliest([surveyed, ...partitions.map(readySince)]);
  const atLeast = Math.max(0, sum('lag') - sum('retrying'));
  if (atLeast > maxCounted) return { count: atLeast, more: true, since };
  if (!atLeast && surveyed > now()) return { count: 0, more: false, since: 0 };
  const counted = await call('Jobs/Count', { topic, group, selector: { states: ['JOB_STATE_READY', 'JOB_STATE_RUNNING'] } });
  const more = !!counted.token;
  const count = Math.max(+(counted.count ?? 0), more ? atLeast : 0);
  return { count, more, since: count || more ? since : 0 };
}

// countStates returns { count, more, estimated } for each state of a group's jobs. It scans for at most
// a second, and sets `more` where that has left a lower bound.
export async function countStates(topic, group, partitions, backlog) {
  const sum = k => partitions.reduce((n, p) => n + (+p[k] || 0), 0);
  const dead = { count: sum('dead') };
  const scan = (...states) => call('Jobs/Count', { topic, group, selector: { states } });
  const [{ counts: [pending] = [] }, running, postponed] = await Promise.all([
    call('Events/Count', { topic }),
    sum('inFlight') ? scan('JOB_STATE_RUNNING') : {},
    sum('retrying') ? scan('JOB_STATE_BACKOFF', 'JOB_STATE_SNOOZED') : {},
  ]);
  const total = response => +(response?.count ?? 0), snoozed = +(postponed.snoozed ?? 0);
  return {
    pending: { count: total(pending), estimated: pending?.estimated },
    ready: { count: Math.max(0, backlog.count - total(running)), more: backlog.more },
    running: { count: total(running), more: !!running.token },
    snoozed: { count: snoozed, more: !!postponed.token },
    backoff: { count: total(postponed) - snoozed, more: !!postponed.token },
    dead,
  };
}

export const formatCount = c => c ? (c.estimated ? '~' : '') + int(c.count) + (c.more ? '+' : '') : '–';
