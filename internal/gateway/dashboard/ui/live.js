// What falls due in a topic, as it does. The stream is open only while somebody watches: a browser has few connections to a node, for all
// its tabs together.
import { $, el, exact, fill, now, read, visible } from './words.js';

// rows is how many events stay in sight, and shown how much of each payload.
const rows = 12, shown = 200;

export function live(topic) {
  const button = $('#watch');
  let stream, again, since, watched = false, last = '', events = [];
  const show = () => fill($('#live tbody'), ...(events.length ? events : [null]).map(e => e
    ? el('tr', { 'data-id': e.id }, el('td', { class: 'due' }, exact(e.due_ms)), el('td', { class: 'mono' }, el('bdi', {}, visible(e.message_id ?? `${e.partition}/${e.position}`))),
      el('td', { class: 'wide mono quiet' }, el('bdi', {}, e.payload_base64 ? read(e.payload_base64, shown) : visible((e.payload ?? '').slice(0, shown)))))
    : el('tr', {}, el('td', { colspan: 3, class: 'quiet' }, 'Nothing has fallen due since you watch.'))));
  const turn = () => {
    clearTimeout(again);
    stream?.close();
    stream = null;
    $('#live').hidden = !watched;
    if (!watched || document.hidden) return;
    show();
    stream = new EventSource(`/v1/topics/${encodeURIComponent(topic)}/tail?from_ms=${since}${last && '&after=' + last}`);
    stream.onmessage = m => {
      last = m.lastEventId;
      events = [JSON.parse(m.data), ...events].slice(0, rows);
      show();
    };
    // The browser goes on by itself after a break, but not after a refusal.
    stream.onerror = () => { if (stream?.readyState === EventSource.CLOSED) again = setTimeout(turn, 2000); };
  };
  button.addEventListener('click', () => {
    watched = !watched;
    button.textContent = watched ? 'Stop watching' : 'Watch live';
    since = Math.floor(now()); // whoever watches again begins with the present
    last = '';
    events = [];
    turn();
  });
  document.addEventListener('visibilitychange', turn);
  addEventListener('pagehide', () => stream?.close());
}
