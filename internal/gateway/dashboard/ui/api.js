// Client for the almanac.v1 API over HTTP, and the polling loop that all pages use. The dashboard
// calls the same public API as any other program; see docs/developing/http-api.md.
import { login } from './login.js';
import { wantsOverview } from './permissions.js';
import { $, formatClock, el, render, now, setNow, sentence } from './words.js';

// Failure is an error to show to the user: a node returned an error or did not respond, or the
// user's input is invalid. Its message describes the problem, followed by the remedy if there is
// one.
export class Failure extends Error {
  constructor(message, remedy = '', reason = 'unavailable') { super([message, remedy].map(sentence).join(' ').trim()); this.reason = reason; }
}

const changingMethods = /\/(Alter|Cancel|CancelWhere|Change|Publish|Put|Replay|Reschedule|Reset|Retry|Signal|Txn)$/;

// unanswered returns the Failure of a request without a node's response. The node may have received it.
function unanswered(method, request, problem) {
  if (!changingMethods.test(method) || request.dryRun) return new Failure(problem, 'open the dashboard on another node');
  return new Failure(problem + ', so the change may or may not have been made', 'check that before you repeat it', 'unknown_outcome');
}

// post sends a request and returns the response body as text. timeout is in milliseconds, and null
// disables it. If the node requires authentication, post also opens the login dialog.
async function post(method, request, accept, timeout = 15_000) {
  let response, body;
  try {
    response = await fetch('/almanac.v1.' + method, {
      method: 'POST', headers: { 'Content-Type': 'application/json', Accept: accept }, body: JSON.stringify(request), signal: timeout && AbortSignal.timeout(timeout),
    });
    body = await response.text();
  } catch (e) {
    throw unanswered(method, request, e.name === 'TimeoutError' ? `this node did not respond within ${timeout / 1000} s` : 'this node is not responding');
  }
  if (response.ok) return body;
  let errorBody = {};
  try { errorBody = JSON.parse(body); } catch { /* not JSON, so the response did not come from a node */ }
  if (!errorBody.message && response.status >= 500) throw unanswered(method, request, 'a proxy has responded with HTTP status ' + response.status);
  const { remedy, reason } = errorBody.details?.[0]?.debug ?? {};
  if (reason === 'unauthenticated') {
    login();
    throw new Failure(errorBody.message, 'log in', reason); // The node's remedy is for programs.
  }
  throw new Failure(errorBody.message || 'this node responded with HTTP status ' + response.status, remedy, reason || errorBody.code);
}

// call makes a unary call and returns the parsed response.
export const call = async (method, request = {}) => JSON.parse(await post(method, request, 'application/json'));

// unlessMissing resolves to null if a call fails because its subject does not exist.
export const unlessMissing = response => response.catch(e => {
  if (e.reason === 'not_found') return null;
  throw e;
});

// lastOverview is the latest result of overview.
export let lastOverview = {};

// overview fetches the cluster's problems and load statistics. Every page polls it, because it also
// sets the page's clock and the problem count in the navigation bar.
export async function overview() {
  if (!await wantsOverview()) return lastOverview;
  const o = await call('Cluster/Overview');
  lastOverview = o;
  if (+o.madeMs) setNow(+o.madeMs);
  const { length } = o.problems ?? [], badge = $('#problem-count');
  badge.hidden = !length;
  render(badge, length, el('span', { class: 'vh' }, length === 1 ? ' problem' : ' problems'));
  return o;
}

// callStream makes a server-streaming call and returns all messages after the stream has ended.
// timeout is in milliseconds. Bulk changes pass null, which disables the timeout.
export async function callStream(method, request, timeout) {
  const lines = (await post(method, request, 'application/x-ndjson', timeout)).split('\n').filter(Boolean).map(l => JSON.parse(l));
  const last = lines.at(-1);
  if (last?.error) throw new Failure(last.error, last.remedy, last.reason);
  return lines;
}

// A loop pauses for pauseFactor times the duration of its work, so that an open page cannot keep a node
// busy. The limit lets the page recover soon after its node. Data that is older than staleAfterMs gets a notice.
const pauseFactor = 30, minPauseMs = 2000, maxPauseMs = 5000, maxScanPauseMs = 60_000, staleAfterMs = 10_000;

// outdated maps each polling function that has failed or is overdue to { problem, updatedMs }.
const outdated = new Map();

// showOutdated shows the first problem in a banner, with the time of the oldest data.
function showOutdated() {
  const entries = [...outdated.values()], oldest = Math.min(...entries.map(entry => entry.updatedMs ?? Infinity));
  $('#silence').hidden = !entries.length;
  document.body.classList.toggle('stale', oldest < Infinity);
  if (entries.length) render($('#silence'), entries[0].problem, oldest < Infinity ? ` This page was last updated at ${formatClock(oldest, true)} UTC.` : '');
}

// poll runs work immediately and then every few seconds, except while the tab is hidden. It returns a
// function that triggers an immediate run, for use after the user changes a selection.
//
// Work that scans many jobs passes the element scanNote. Its loop may pause for much longer, and then
// states the time of its numbers there.
export function poll(work, { scanNote } = {}) {
  let timer, busy = false, rerun = false, updatedMs, previousMs = 0;
  const report = problem => {
    outdated.set(work, { problem, updatedMs });
    showOutdated();
  };
  const reportOverdue = () => {
    if (!scanNote && !outdated.has(work)) report('This node is slow to respond.');
  };
  // runOnce returns the pause before the next run.
  const runOnce = async () => {
    const startMs = now(), start = performance.now();
    const overdue = setTimeout(reportOverdue, Math.max(1000, (updatedMs ?? startMs) + staleAfterMs - startMs));
    try {
      await work();
    } catch (e) {
      if (!(e instanceof Failure)) console.error(e);
      report(e instanceof Failure ? e.message : sentence('internal dashboard error: ' + e.message));
      return minPauseMs;
    } finally {
      clearTimeout(overdue);
    }
    const tookMs = performance.now() - start;
    updatedMs = now() - tookMs;
    outdated.delete(work);
    showOutdated();
    const costMs = Math.min(tookMs, previousMs); // A single slow run indicates a stall, not expensive work.
    previousMs = tookMs;
    const pauseMs = Math.max(minPauseMs, Math.min(pauseFactor * costMs, scanNote ? maxScanPauseMs : maxPauseMs));
    if (scanNote) render(scanNote, tookMs + pauseMs > staleAfterMs ? `Counted at ${formatClock(updatedMs, true)} UTC.` : '');
    return pauseMs;
  };
  const run = async () => {
    clearTimeout(timer);
    if (busy) { rerun = true; return; }
    if (document.hidden) return;
    busy = true;
    let pauseMs;
    do {
      rerun = false;
      pauseMs = await runOnce();
    } while (rerun);
    busy = false;
    timer = setTimeout(run, pauseMs);
  };
  document.addEventListener('visibilitychange', run);
  run();
  return run;
}

// requireFound wraps the polling function of a page that shows one topic, group or job. If that
// does not exist, the page shows the error and hides the rest of its content.
export const requireFound = work => async () => {
  let missing = null;
  try { await work(); } catch (e) {
    if (!(e instanceof Failure) || !['not_found', 'invalid_argument'].includes(e.reason)) throw e;
    missing = e;
  }
  $('#found').hidden = $('#changes').hidden = !!missing;
  if (missing) render($('#about'), missing.message);
};
