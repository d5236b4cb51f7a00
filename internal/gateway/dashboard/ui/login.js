// The login dialog, which opens when access control is enabled and a call is not authenticated.
import { el, sentence } from './words.js';

let prompted = false;

// login prompts for a user name and password, and reloads the page after a successful login. It
// opens only one dialog, even if several calls fail.
export function login() {
  if (prompted) return;
  prompted = true;
  const errorText = el('p', { class: 'fail', role: 'alert' }), submitButton = el('button', { class: 'main' }, 'Log in');
  const form = el('form', { method: 'dialog' }, el('h2', { id: 'login' }, 'Log in'), el('p', {}, 'This cluster requires authentication.'),
    el('label', {}, 'User name', el('input', { name: 'user', autocomplete: 'username', required: '' })),
    el('label', {}, 'Password', el('input', { name: 'password', type: 'password', autocomplete: 'current-password' })), errorText, el('div', { class: 'row' }, submitButton));
  const dialog = el('dialog', { 'aria-labelledby': 'login' }, form);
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
  document.body.append(dialog);
  dialog.showModal();
}
