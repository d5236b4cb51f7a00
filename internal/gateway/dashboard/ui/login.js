// Who are you? Nodes ask that once access is on.
import { el, sentence } from './words.js';

let prompted = false;

// login asks for a name and a password, once, and then loads the page again.
export function login() {
  if (prompted) return;
  prompted = true;
  const errorText = el('p', { class: 'fail', role: 'alert' }), submitButton = el('button', { class: 'main' }, 'Log in');
  const form = el('form', { method: 'dialog' }, el('h2', { id: 'login' }, 'Log in'), el('p', {}, 'This cluster shows its state only to users.'),
    el('label', {}, 'Name', el('input', { name: 'user', autocomplete: 'username', required: '' })),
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
    } catch { errorText.textContent = 'This node does not answer.'; }
    submitButton.disabled = false;
  });
  document.body.append(dialog);
  dialog.showModal();
}
