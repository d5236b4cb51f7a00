// The dialog that pauses or resumes a queue or another consumer group.
import { call } from './api.js';
import { confirmAction } from './ask.js';
import { queueGroup, receiverName } from './links.js';
import { printable } from './words.js';

export function confirmPause(topic, group, paused, refresh) {
  const isQueue = group === queueGroup, name = receiverName(topic, group), verb = paused ? 'Pause' : 'Resume';
  const [receivers, work] = isQueue ? ['The workers of this queue', 'jobs'] : ['The members of this group', 'events of ' + printable(topic)];
  confirmAction({
    title: `${verb} ${name}?`, verb,
    text: paused ? `${receivers} will receive no further ${work} until you resume it. Those that they have already received may still run.`
      : `${receivers} will receive the waiting ${work} as fast as they can process them.`,
    async work() {
      await call('Groups/Alter', { topic, group, policy: { paused } }).finally(refresh);
      return `${paused ? 'Paused' : 'Resumed'} ${name}.`;
    },
  });
}
