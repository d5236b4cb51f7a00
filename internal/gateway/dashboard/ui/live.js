// What falls due in a topic, as it does. The stream is open only while somebody watches: a browser has few connections to a node, for all
// its tabs together.
import { $, el, formatExact, render, now, decodeBytes, printable } from './words.js';

// rows is how many events stay in sight, and shown how much of each payload.
const maxRows = 12, maxPayloadLength = 200;

export function live(topic) {
  const button = $('#watch');
  let stream, reconnectTimer, since, watching = false, lastEventID = '', events = [];
  const show = () => render($('#live tbody'), ...(events.length ? events : [null]).map(e => e
    ? el('tr', { 'data-id': e.id }, el('td', { class: 'due' }, formatExact(e.due_ms)), el('td', { class: 'mono' }, el('bdi', {}, printable(e.message_id ?? `${e.partition}/${e.position}`))),
      el('td', { class: 'wide mono quiet' }, el('bdi', {}, e.payload_base64 ? decodeBytes(e.payload_base64, maxPayloadLength) : printable((e.payload ?? '').slice(0, maxPayloadLength)))))
    : el('tr', {}, el('td', { colspan: 3, class: 'quiet' }, 'Nothing has fallen due since you watch.'))));
  const reconnect = () => {
    clearTimeout(reconnectTimer);
    stream?.close();
    stream = null;
    $('#live').hidden = !watching;
    if (!watching || document.hidden) return;
    show();
    stream = new EventSource(`/v1/topics/${encodeURIComponent(topic)}/tail?from_ms=${since}${lastEventID && '&after=' + lastEventID}`);
    stream.onmessage = m => {
      lastEventID = m.lastEventId;
      events = [JSON.parse(m.data), ...events].slice(0, maxRows);
      show();
    };
    // The browser goes on by itself after a break, but not after a refusal.
    stream.onerror = () => { if (stream?.readyState === EventSource.CLOSED) reconnectTimer = setTimeout(reconnect, 2000); };
  };
  button.addEventListener('click', () => {
    watching = !watching;
    button.textContent = watching ? 'Stop watching' : 'Watch live';
    since = Math.floor(now()); // whoever watches again begins with the present
    lastEventID = '';
    events = [];
    reconnect();
  });
  document.addEventListener('visibilitychange', reconnect);
  addEventListener('pagehide', () => stream?.close());
}
