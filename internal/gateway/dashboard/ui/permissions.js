// What the user may do. The node answers, so no page matches grants itself. It also checks every
// call, so these answers only decide what a page offers.
//
// A control that changes the page's own topic needs no script. It states its actions in an
// attribute, as in data-needs="publish subscribe", and session.js shows it only if all are allowed.
import { call } from './api.js';
import { toBase64 } from './words.js';

// A grant is text, in which any byte of a name or key can be percent-encoded.
const encodeBytes = bytes => bytes.replace(/[^a-z0-9]/gi, c => '%' + c.charCodeAt(0).toString(16).padStart(2, '0'));
const encodeName = name => encodeBytes(atob(toBase64(name)));

export const topicGrant = (action, topic) => `${action}:${encodeName(topic)}`;

const answers = new Map(); // promises, by grant

// forgetPermissions makes the next questions go to the node again.
export const forgetPermissions = () => answers.clear();

// may resolves to whether the user has a grant, such as 'view' or 'inspect:*'. Like call, it throws
// a Failure if the node does not respond.
export function may(grant) {
  if (!answers.has(grant)) {
    const answer = call('Access/WhoAmI', { checks: [grant] }).then(({ allowed }) => allowed[0]);
    answer.catch(() => answers.delete(grant));
    answers.set(grant, answer);
  }
  return answers.get(grant);
}

export const mayOnTopic = (action, topic) => may(topicGrant(action, topic));

// mayOnKey takes a key in which each byte is one character. With isPrefix, it asks for all keys
// that start with it. A conditional write needs both 'write' and 'read'.
export function mayOnKey(action, keyspace, key, isPrefix = false) {
  return may(`${action}:${encodeName(keyspace)}/${encodeBytes(key)}${isPrefix ? '*' : ''}`);
}

const decodeBytes = text => text.replace(/%([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));

// readablePrefixes resolves to the prefixes that the user's grants name in a keyspace, sorted. Each
// byte is one character.
export async function readablePrefixes(keyspace) {
  const { grants = [] } = await call('Access/WhoAmI', {});
  const matches = grants.map(grant => atob(toBase64(grant)).match(/^read:([^/]*)\/(.+)\*$/)).filter(Boolean);
  const own = matches.filter(([, name]) => decodeBytes(name) === atob(toBase64(keyspace)));
  return [...new Set(own.map(([, , prefix]) => decodeBytes(prefix)))].sort();
}

// wantsOverview resolves to whether the page should ask for the cluster's overview. The pages about
// the cluster always do, so that they report a missing grant. The others work without it.
export const wantsOverview = async () => ['/', '/ui/nodes'].includes(location.pathname) || may('view');

// hiddenNote explains an empty list of topics, queues or schedules, given the noun in the singular.
// It resolves to '' if the user's grants hide none.
export async function hiddenNote(noun) {
  if (await may('inspect:*') || (noun === 'topic' && await may('view'))) return '';
  return `Your grants cover no ${noun}. Ask an administrator for the grant inspect:${noun === 'queue' ? 'QUEUE' : 'TOPIC'}.`;
}
