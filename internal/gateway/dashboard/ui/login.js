// The login dialog, which opens when access control is enabled and a call is not authenticated.
import { $, el, sentence } from './words.js';

let isOptional = false; // The user "anonymous" has grants, so the page is of use without a login.
let wasDismissed = false;

// setLoginOptional says whether the user may close the dialog without logging in.
export function setLoginOptional(optional) {
  isOptional = optional;
  const dialog = $('dialog.login');
  if (!dialog) return;
  dialog.setAttribute('closedby', optional ? 'closerequest' : 'none');
  $('.dismiss', dialog).hidden = !optional;
}

// login prompts for a user name and password, and reloads the page after a successful login. It
// opens only one dialog, even if several calls fail, and a dismissed one only if that is requested.
export function login({ requested = false, problem = '' } = {}) {
  if (isOptional && wasDismissed && !requested) return;
  if (!$('dialog.login')) openDialog();
  if (problem) $('dialog.login .fail').textContent = problem;
}

function openDialog() {
  const errorText = el('p', { class: 'fail', role: 'alert' });
  const dismissButton = el('button', { type: 'button', class: 'dismiss' }, 'Go back');
  const submitButton = el('button', { class: 'main' }, 'Log in');
  const form = el('form', { method: 'dialog' }, el('h2', { id: 'login' }, 'Log in'), el('p', {}, 'This cluster requires authentication.'),
    el('label', {}, 'User name', el('input', { name: 'user', autocomplete: 'username', required: '' })),
    el('label', {}, 'Password', el('input', { name: 'password', type: 'password', autocomplete: 'current-password' })),
    errorText, el('div', { class: 'row' }, dismissButton, submitButton));
  const dialog = el('dialog', { class: 'login', 'aria-labelledby': 'login' }, form);
  form.addEventListener('submit', async e => {
    e.preventDefault();
    submitButton.disabled = true;
    try {
      const response = await fetch('/v1/login', { method: 'POST', headers: { 'Content-Type': 'application/json' }, body: JSON.stringify(Object.fromEntries(new FormData(form))) });
      if (response.ok) { location.reload(); return; }
      const { error, remedy } = await response.json();
      errorText.textContent = [error, remedy ?? ''].map(sentence).join(' ').trim();
    } catch { errorText.textContent = 'This node is not responding.'; }
    submitButton.disabled = false;
  });
  dismissButton.addEventListener('click', () => dialog.close());
  dialog.addEventListener('close', () => {
    if (!isOptional) {
      dialog.showModal(); // Not every browser knows the attribute closedby.
      return;
    }
    wasDismissed = true;
    dialog.remove();
  });
  document.body.append(dialog);
  setLoginOptional(isOptional);
  dialog.showModal();
}
