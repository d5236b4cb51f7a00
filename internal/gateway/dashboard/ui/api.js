// Client for the almanac.v1 API over HTTP, and the polling loop that all pages use. The dashboard
// calls the same public API as any other program; see docs/developing/http-api.md.
import { groupURL, queueGroup } from './links.js';
import { login } from './login.js';
import { $, pageURL, formatClock, el, render, now, setNow, sentence, toBase64 } from './words.js';

// Failure is an error to show to the user: a node returned an error or did not respond, or the
// user's input is invalid. Its message describes the problem, followed by the remedy if there is
// one.
export class Failure extends Error {
  constructor(message, remedy = '', reason = 'unavailable') { super([message, remedy].map(sentence).join(' ').trim()); this.reason = reason; }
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
    throw new Failure(e.name === 'TimeoutError' ? `this node did not respond within ${timeout / 1000} s` : 'this node is not responding', 'open the dashboard on another node');
  }
  if (response.ok) return body;
  let errorBody = {};
  try { errorBody = JSON.parse(body); } catch { /* not JSON, so the response did not come from a node */ }
  const { remedy, reason } = errorBody.details?.[0]?.debug ?? {};
  if (reason === 'unauthenticated') login();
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

// failedPolls maps each polling function whose latest run failed to its error and to the time of
// its last successful run.
const failedPolls = new Map();

// showPollFailure shows the first of these errors in a banner, or hides the banner if there is
// none.
function showPollFailure() {
  const box = $('#silence'), [first] = failedPolls.values();
  box.hidden = !first;
  if (first) box.textContent = first.failure.message + (first.since ? ` This page was last updated at ${formatClock(first.since, true)} UTC.` : '');
}

// poll runs work immediately and then every 2 s, except while the tab is hidden. After a slow run
// it waits 30 times the duration of that run, so that an open page cannot keep a node busy. It
// returns a function that triggers an immediate run, for use after the user changes a selection.
export function poll(work) {
  let timer, busy = false, rerun = false, lastSuccess = 0;
  const run = async () => {
    clearTimeout(timer);
    if (busy) { rerun = true; return; }
    if (document.hidden) return;
    busy = true;
    const start = performance.now();
    do {
      rerun = false;
      try {
        await work();
        lastSuccess = now();
        failedPolls.delete(work);
      } catch (e) {
        if (!(e instanceof Failure)) console.error(e);
        failedPolls.set(work, { failure: e instanceof Failure ? e : new Failure('internal dashboard error: ' + e.message), since: lastSuccess });
      }
      showPollFailure();
    } while (rerun);
    busy = false;
    timer = setTimeout(run, Math.max(2000, 30 * (performance.now() - start)));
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

// The search box opens the queue or topic with the given name. If there is none, it opens the key
// with that name in the default keyspace.
$('form.jump').addEventListener('submit', async e => {
  e.preventDefault();
  const name = $('#jump').value.trim(), found = await call('Events/DescribeTopic', { name }).catch(f => !['not_found', 'invalid_argument'].includes(f.reason));
  const isQueue = found && await call('Groups/Describe', { topic: name, group: queueGroup }).catch(() => false);
  if (isQueue) location.href = groupURL(name, queueGroup);
  else location.href = found ? pageURL('/ui/topic', { name }) : pageURL('/ui/keys', { key: atob(toBase64(name)) });
});
