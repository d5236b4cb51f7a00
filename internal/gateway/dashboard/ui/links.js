// The URLs of queues, consumer groups and jobs. A queue is a topic with the group "workers".
import { el, pageURL, printable } from './words.js';

export const queueGroup = 'workers';

export function groupURL(topic, group, parameters = {}) {
  if (group === queueGroup) return pageURL('/ui/queue', { name: topic, ...parameters });
  return pageURL('/ui/group', { topic, name: group, ...parameters });
}

export const link = (href, text) => el('a', { href, title: text }, el('bdi', {}, printable(text)));
export const groupLink = (topic, group) => link(groupURL(topic, group), group);
export const queueLink = queue => link(groupURL(queue, queueGroup), queue);

// groupOfPage returns the topic and the group that the current page is about.
export function groupOfPage() {
  const get = name => new URLSearchParams(location.search).get(name) ?? '';
  if (location.pathname === '/ui/queue') return { topic: get('name'), group: queueGroup };
  if (location.pathname === '/ui/group') return { topic: get('topic'), group: get('name') };
  return { topic: get('queue') || get('topic'), group: get('group') || queueGroup };
}

// receiverName returns what a sentence calls a queue or a group.
export const receiverName = (topic, group) => printable(group === queueGroup ? topic : group);

// formatPlace formats an event's partition and handle, as in 3/1797834319439-0.
export const formatPlace = ({ partition = 0, handle }) => `${partition}/${handle.dueMs}-${handle.sequence ?? 0}`;

// parsePlace is the inverse of formatPlace. It returns null for any other text.
export function parsePlace(text) {
  const [, partition, dueMs, sequence] = text.match(/^(\d+)\/(\d+)-(\d+)$/) ?? [];
  return dueMs ? { partition: +partition, handle: { dueMs, sequence } } : null;
}

// jobURL returns the page of an event's job. It includes the handle if that is known, because a later
// job can reuse the ID. In the URL, each byte of an ordering key is one character.
export function jobURL(topic, group, event) {
  const parameters = group === queueGroup ? { queue: topic } : { topic, group };
  if (event.messageId) parameters.id = event.messageId;
  if (event.handle) parameters.at = formatPlace(event);
  else if (event.orderingKey) parameters.key = atob(event.orderingKey);
  return pageURL('/ui/job', parameters);
}

// parentLink converts the header almanac-parent to a link. Its text is QUEUE/ID, QUEUE/ID/KEY or
// QUEUE//PARTITION/POSITION. Any publisher can set the header, so other texts are returned as they are.
export function parentLink(text) {
  const [queue, id, ...rest] = text.split('/');
  const bytesOf = part => part.replace(/%([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
  try {
    const event = id ? { messageId: decodeURIComponent(id), orderingKey: btoa(bytesOf(rest[0] ?? '')) } : parsePlace(rest.join('/'));
    return event ? link(jobURL(decodeURIComponent(queue), queueGroup, event), event.messageId ?? formatPlace(event)) : text;
  } catch {
    return text;
  }
}
