// Who are you? Nodes ask that once access is on.
import { el, sentence } from './words.js';

let asked = false;

// login asks for a name and a password, once, and then loads the page again.
export function login() {
  if (asked) return;
  asked = true;
  const failed = el('p', { class: 'fail', role: 'alert' }), yes = el('button', { class: 'main' }, 'Log in');
  const form = el('form', { method: 'dialog' }, el('h2', { id: 'login' }, 'Log in'), el('p', {}, 'This cluster shows its state only to users.'),
    el('label', {}, 'Name', el('input', { name: 'user', autocomplete: 'username', required: '' })),
    el('label', {}, 'Password', el('input', { name: 'password', type: 'password', autocomplete: 'current-password' })), failed, el('div', { class: 'row' }, yes));
  const box = el('dialog', { 'aria-labelledby': 'login' }, form);
  form.addEventListener('submit', async e => {
    e.preventDefault();
    yes.disabled = true;
    try {
      const answer = await fetch('/v1/login', { method: 'POST', headers: { 'Content-Type': 'application/json' }, body: JSON.stringify(Object.fromEntries(new FormData(form))) });
      if (answer.ok) { location.reload(); return; }
      const { error, remedy } = await answer.json();
      failed.textContent = [error, remedy ?? ''].map(sentence).join(' ').trim();
    } catch { failed.textContent = 'This node does not answer.'; }
    yes.disabled = false;
  });
  document.body.append(box);
  box.showModal();
}
