// The API almanac.v1 over HTTP, as any program sees it: see docs/developing/http-api.md.
import { login } from './login.js';
import { $, pageURL, formatClock, el, render, now, setNow, sentence, toBase64 } from './words.js';

// Failure is an error that a node answered, or that no node did. Its message is for people, and says what to do.
export class Failure extends Error {
  constructor(message, remedy = '', reason = 'unavailable') { super([message, remedy].map(sentence).join(' ').trim()); this.reason = reason; }
}

async function post(method, request, accept, timeout = 15_000) {
  let response, body;
  try {
    response = await fetch('/almanac.v1.' + method, {
      method: 'POST', headers: { 'Content-Type': 'application/json', Accept: accept }, body: JSON.stringify(request), signal: timeout && AbortSignal.timeout(timeout),
    });
    body = await response.text();
  } catch (e) {
    throw new Failure(e.name === 'TimeoutError' ? `this node does not answer within ${timeout / 1000} s` : 'this node does not answer', 'open the page at another node');
  }
  if (response.ok) return body;
  let errorBody = {};
  try { errorBody = JSON.parse(body); } catch { /* what came is from no node */ }
  const { remedy, reason } = errorBody.details?.[0]?.debug ?? {};
  if (reason === 'unauthenticated') login();
  throw new Failure(errorBody.message || 'this node answers with the status ' + response.status, remedy, reason || errorBody.code);
}

// call makes a unary call.
export const call = async (method, request = {}) => JSON.parse(await post(method, request, 'application/json'));

// overview returns what needs a person and how busy the cluster is. Every page asks for it, to set its clock and to show the number of
// problems.
export async function overview() {
  const o = await call('Cluster/Overview');
  if (+o.madeMs) setNow(+o.madeMs);
  const { length } = o.problems ?? [], badge = $('#problem-count');
  badge.hidden = !length;
  render(badge, length, el('span', { class: 'vh' }, length === 1 ? ' problem' : ' problems'));
  return o;
}

// all makes a call that answers with a stream, and returns its messages once it has ended. That may take as long as patience, in ms; null
// means any time, for changes of many things.
export async function callStream(method, request, timeout) {
  const lines = (await post(method, request, 'application/x-ndjson', timeout)).split('\n').filter(Boolean).map(l => JSON.parse(l));
  const last = lines.at(-1);
  if (last?.error) throw new Failure(last.error, last.remedy, last.reason);
  return lines;
}

const failedPolls = new Map(); // parts of the page whose last round failed, with the reason

function showPollFailure() {
  const box = $('#silence'), [first] = failedPolls.values();
  box.hidden = !first;
  if (first) box.textContent = first.failure.message + (first.since ? ` What this page shows is from ${formatClock(first.since, true)} UTC.` : '');
}

// every does work now, and then every 2 s, but never in a hidden tab. Work that takes long comes less often, so that a page keeps
// no node busy. It returns a function that does the work at once, for when somebody asks for something else.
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
        failedPolls.set(work, { failure: e instanceof Failure ? e : new Failure('this page has a fault: ' + e.message), since: lastSuccess });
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

// present returns work for a page about one thing. If that does not exist, the page says so, and shows nothing else.
export const requireFound = work => async () => {
  let missing = null;
  try { await work(); } catch (e) {
    if (!(e instanceof Failure) || !['not_found', 'invalid_argument'].includes(e.reason)) throw e;
    missing = e;
  }
  $('#found').hidden = $('#changes').hidden = !!missing;
  if (missing) render($('#about'), missing.message);
};

// The search leads to a topic or, if none has that name, to a key of the keyspace default.
$('form.jump').addEventListener('submit', async e => {
  e.preventDefault();
  const name = $('#jump').value.trim(), found = await call('Events/DescribeTopic', { name }).catch(f => !['not_found', 'invalid_argument'].includes(f.reason));
  location.href = found ? pageURL('/ui/topic', { name }) : pageURL('/ui/keys', { key: atob(toBase64(name)) });
});
