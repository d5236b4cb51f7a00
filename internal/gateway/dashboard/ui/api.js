// The API almanac.v1 over HTTP, as any program sees it: see docs/developing/http-api.md.
import { login } from './login.js';
import { $, at, clock, el, fill, now, setNow, sentence, write } from './words.js';

// Failure is an error that a node answered, or that no node did. Its message is for people, and says what to do.
export class Failure extends Error {
  constructor(message, remedy = '', reason = 'unavailable') { super([message, remedy].map(sentence).join(' ').trim()); this.reason = reason; }
}

async function ask(method, request, accept, patience = 15_000) {
  let answer, body;
  try {
    answer = await fetch('/almanac.v1.' + method, {
      method: 'POST', headers: { 'Content-Type': 'application/json', Accept: accept }, body: JSON.stringify(request), signal: patience && AbortSignal.timeout(patience),
    });
    body = await answer.text();
  } catch (e) {
    throw new Failure(e.name === 'TimeoutError' ? `this node does not answer within ${patience / 1000} s` : 'this node does not answer', 'open the page at another node');
  }
  if (answer.ok) return body;
  let failed = {};
  try { failed = JSON.parse(body); } catch { /* what came is from no node */ }
  const { remedy, reason } = failed.details?.[0]?.debug ?? {};
  if (reason === 'unauthenticated') login();
  throw new Failure(failed.message || 'this node answers with the status ' + answer.status, remedy, reason || failed.code);
}

// call makes a unary call.
export const call = async (method, request = {}) => JSON.parse(await ask(method, request, 'application/json'));

// overview returns what needs a person and how busy the cluster is. Every page asks for it, to set its clock and to show the number of
// problems.
export async function overview() {
  const o = await call('Cluster/Overview');
  if (+o.madeMs) setNow(+o.madeMs);
  const { length } = o.problems ?? [], badge = $('#problem-count');
  badge.hidden = !length;
  fill(badge, length, el('span', { class: 'vh' }, length === 1 ? ' problem' : ' problems'));
  return o;
}

// all makes a call that answers with a stream, and returns its messages once it has ended. That may take as long as patience, in ms; null
// means any time, for changes of many things.
export async function all(method, request, patience) {
  const lines = (await ask(method, request, 'application/x-ndjson', patience)).split('\n').filter(Boolean).map(l => JSON.parse(l));
  const last = lines.at(-1);
  if (last?.error) throw new Failure(last.error, last.remedy, last.reason);
  return lines;
}

const silent = new Map(); // parts of the page whose last round failed, with the reason

function tell() {
  const box = $('#silence'), [first] = silent.values();
  box.hidden = !first;
  if (first) box.textContent = first.failure.message + (first.since ? ` What this page shows is from ${clock(first.since, true)} UTC.` : '');
}

// every does work now, and then every 2 s, but never in a hidden tab. Work that takes long comes less often, so that a page keeps
// no node busy. It returns a function that does the work at once, for when somebody asks for something else.
export function every(work) {
  let timer, busy = false, again = false, last = 0;
  const round = async () => {
    clearTimeout(timer);
    if (busy) { again = true; return; }
    if (document.hidden) return;
    busy = true;
    const begun = performance.now();
    do {
      again = false;
      try {
        await work();
        last = now();
        silent.delete(work);
      } catch (e) {
        if (!(e instanceof Failure)) console.error(e);
        silent.set(work, { failure: e instanceof Failure ? e : new Failure('this page has a fault: ' + e.message), since: last });
      }
      tell();
    } while (again);
    busy = false;
    timer = setTimeout(round, Math.max(2000, 30 * (performance.now() - begun)));
  };
  document.addEventListener('visibilitychange', round);
  round();
  return round;
}

// present returns work for a page about one thing. If that does not exist, the page says so, and shows nothing else.
export const present = work => async () => {
  let missing = null;
  try { await work(); } catch (e) {
    if (!(e instanceof Failure) || !['not_found', 'invalid_argument'].includes(e.reason)) throw e;
    missing = e;
  }
  $('#found').hidden = $('#changes').hidden = !!missing;
  if (missing) fill($('#about'), missing.message);
};

// The search leads to a topic or, if none has that name, to a key of the keyspace default.
$('form.jump').addEventListener('submit', async e => {
  e.preventDefault();
  const name = $('#jump').value.trim(), found = await call('Events/DescribeTopic', { name }).catch(f => !['not_found', 'invalid_argument'].includes(f.reason));
  location.href = found ? at('/ui/topic', { name }) : at('/ui/keys', { key: atob(write(name)) });
});
