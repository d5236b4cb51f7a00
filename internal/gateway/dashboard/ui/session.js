// The part of every page that depends on its user: the name and the log-out in the top bar, and
// which pages and controls are offered. session.css hides the controls.
import { call, poll } from './api.js';
import { explain } from './ask.js';
import { groupOfPage } from './links.js';
import { login, setLoginOptional } from './login.js';
import { forgetPermissions, topicGrant } from './permissions.js';
import { $, $$, printable, sentence, setNow } from './words.js';

const topic = location.pathname === '/ui/topic' ? new URLSearchParams(location.search).get('name') : groupOfPage().topic;
const topicActions = topic ? ['inspect', 'publish', 'subscribe', 'manage'] : [];

let identity; // changes with the user's permissions

// The page keeps asking, because grants can change, and another tab can log out.
poll(async () => {
  const me = await call('Access/WhoAmI', { checks: [...topicActions.map(action => topicGrant(action, topic)), 'view'] });
  const { user, on, credential, grants, actions = [], allowed = [] } = me;
  if (credential === 'login' && $('dialog.login')) location.reload(); // Another tab has logged in.
  const previous = identity;
  identity = JSON.stringify([user, on, grants]);
  if (previous && previous !== identity) forgetPermissions();
  document.documentElement.dataset.may = topicActions.filter((_, i) => allowed[i]).join(' ');
  if (!allowed.at(-1)) setNow(+me.nowMs); // Otherwise the overview sets the clock.

  $('#account').hidden = !on;
  $('#user').textContent = $('#user').title = printable(user);
  $('#log-out').hidden = credential !== 'login';
  $('#log-in').hidden = !!credential;
  setLoginOptional(!credential && actions.length > 0);
  if (!credential && !actions.length) login();
  else offerPages(actions);
});

// offerPages hides the entries of the navigation bar for which the user has no grant at all.
function offerPages(actions) {
  const entries = $$('.top nav a');
  for (const entry of entries) entry.hidden = entry.dataset.needsAny?.split(' ').every(action => !actions.includes(action));
  const first = entries.find(entry => !entry.hidden);
  if (location.pathname === '/' && first && first !== entries[0]) location.replace(first.href);
}

$('#log-in').addEventListener('click', () => login({ requested: true }));

const slowLogoutMs = 5000;

// The node responds once all nodes reject the session, which takes up to a minute if one is down.
$('#log-out').addEventListener('click', async ({ target: button }) => {
  button.disabled = true;
  button.textContent = 'Logging out…';
  const slow = setTimeout(() => explain('You may still be logged in', 'The node has not confirmed the log-out yet. Keep this page open, or delete the cookies of this site.'), slowLogoutMs);
  try {
    const response = await fetch('/v1/login', { method: 'DELETE' });
    if (response.ok) {
      location.reload();
      return;
    }
    const { error } = await response.json();
    login({ requested: true, problem: `This browser has logged out, but a copy of its cookie may still work. ${sentence(error)}` });
  } catch {
    explain('You may still be logged in', 'This node is not responding. Try again, or delete the cookies of this site.');
  }
  clearTimeout(slow);
  button.disabled = false;
  button.textContent = 'Log out';
});
