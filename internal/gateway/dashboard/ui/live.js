// Live view of a topic's events as they fall due, through server-sent events. The stream is open
// only while the user is watching and the tab is visible, because a browser allows only a few
// connections to a node, shared by all its tabs.
import { $, clip, el, formatExact, render, now, decodeBytes, printable } from './words.js';

// The view shows the latest maxRows events, and at most maxPayloadLength characters of each
// payload.
const maxRows = 12, maxPayloadLength = 200;

// live sets up the "Watch live" button of a topic's page.
export function live(topic) {
  const button = $('#watch');
  let stream, reconnectTimer, since, watching = false, lastEventID = '', events = [];
  const show = () => render($('#live tbody'), ...(events.length ? events : [null]).map(e => e
    ? el('tr', { 'data-id': e.id }, el('td', { class: 'due' }, formatExact(e.due_ms)), el('td', { class: 'mono' }, el('bdi', {}, printable(e.message_id ?? `${e.partition}/${e.position}`))),
      el('td', { class: 'wide mono quiet' }, el('bdi', {}, e.payload_base64 ? decodeBytes(e.payload_base64, maxPayloadLength) : printable(clip(e.payload ?? '', maxPayloadLength)))))
    : el('tr', {}, el('td', { colspan: 3, class: 'quiet' }, 'No events have fallen due since you started watching.'))));
  // reconnect closes the stream and, if the view is active, reopens it after the last event
  // received.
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
    // The browser reconnects automatically after a network error, but not after an error response.
    stream.onerror = () => {
      $('#live-broken').hidden = false;
      if (stream?.readyState === EventSource.CLOSED) reconnectTimer = setTimeout(reconnect, 2000);
    };
    stream.onopen = () => { $('#live-broken').hidden = true; };
  };
  button.addEventListener('click', () => {
    watching = !watching;
    button.textContent = watching ? 'Stop watching' : 'Watch live';
    since = Math.floor(now()); // each viewing session starts at the current time
    lastEventID = '';
    events = [];
    reconnect();
  });
  document.addEventListener('visibilitychange', reconnect);
  addEventListener('pagehide', () => stream?.close());
}
