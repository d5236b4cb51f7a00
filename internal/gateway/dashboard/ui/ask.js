// Questions before changes.
import { Failure } from './api.js';
import { $, el, render, printable } from './words.js';

// ask says what a change will do, and does it if the person agrees. fields are what the person can set, by name, with their first
// values, or with a list to choose from. work does the change, once, and returns what to say then, or a function that asks the next question.
export function confirmAction({ title, text, fields = {}, verb, danger = false, work }) {
  const previousFocus = document.activeElement, errorText = el('p', { class: 'fail', role: 'alert' });
  const dismissButton = el('button', { type: 'button' }, 'Leave it'), confirmButton = el('button', { class: 'main' + (danger ? ' danger' : '') }, verb);
  const form = el('form', { method: 'dialog' }, el('h2', { id: 'asked' }, title), el('p', {}, text),
    ...Object.entries(fields).map(([name, value]) => el('label', {}, name, Array.isArray(value)
      ? el('select', { name }, ...value.map(v => el('option', { value: v }, printable(v)))) : el('input', { name, value, autocomplete: 'off' }))), errorText, el('div', { class: 'row' }, dismissButton, confirmButton));
  const dialog = el('dialog', { 'aria-labelledby': 'asked' }, form);
  form.addEventListener('submit', async e => {
    e.preventDefault();
    confirmButton.disabled = true;
    try {
      const result = await work(Object.fromEntries(new FormData(form)));
      dialog.close();
      if (typeof result === 'function') result(); else toast(result);
    } catch (e) {
      if (!(e instanceof Failure)) throw e;
      errorText.textContent = e.message;
      confirmButton.disabled = false;
    }
  });
  dismissButton.addEventListener('click', () => dialog.close());
  dialog.addEventListener('close', () => { dialog.remove(); if (!$('dialog')) previousFocus.focus(); });
  document.body.append(dialog);
  dialog.showModal();
  // What destroys is not one key away.
  ($('input, select', form) ?? (danger ? dismissButton : confirmButton)).focus();
}

let toastTimer;

// say shows a sentence for a moment.
export function toast(text) {
  clearTimeout(toastTimer);
  render($('#said'), text);
  toastTimer = setTimeout(() => render($('#said')), 5000);
}
