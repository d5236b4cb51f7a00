// Confirmation dialogs for changes, and the toast that reports their results.
import { Failure } from './api.js';
import { $, el, render, printable } from './words.js';

function open(dialog) {
  const previousFocus = document.activeElement;
  dialog.addEventListener('close', () => { dialog.remove(); if (!$('dialog')) previousFocus.focus(); });
  document.body.append(dialog);
  dialog.showModal();
}

// explain opens a dialog that says why a change is impossible.
export function explain(title, text) {
  const buttons = el('div', { class: 'row' }, el('button', {}, 'Go back'));
  const form = el('form', { method: 'dialog' }, el('h2', { id: 'asked' }, title), el('p', {}, text), buttons);
  open(el('dialog', { 'aria-labelledby': 'asked' }, form));
}

// consent returns a checkbox for a dialog's details, which is hidden at first. isGiven(text) reports
// whether the user has checked it under that text. Otherwise it shows the text, and clears the checkbox.
export function consent() {
  const box = el('input', { type: 'checkbox' }), caption = el('span', {});
  const element = el('label', { class: 'consent', hidden: '' }, box, caption);
  return {
    element,
    isGiven(text) {
      if (caption.textContent !== text) box.checked = false;
      render(caption, text);
      element.hidden = false;
      return box.checked;
    },
  };
}

// confirmAction opens a dialog that describes a change, and makes the change if the user confirms.
//
// details are elements that follow the text, and footer those that follow the error message.
// fields maps the label of each input to its initial value, or to an array of choices. work
// receives the entered values and makes the change. It returns either a message to show as a toast,
// or a function that opens a follow-up dialog. confirmAction returns the dialog.
export function confirmAction({ title, text, details = [], footer = [], fields = {}, verb, danger = false, work }) {
  const errorText = el('p', { class: 'fail', role: 'alert' });
  const dismissButton = el('button', { type: 'button' }, 'Go back'), confirmButton = el('button', { class: 'main' + (danger ? ' danger' : '') }, verb);
  const form = el('form', { method: 'dialog' }, el('h2', { id: 'asked' }, title), el('p', {}, text), ...details,
    ...Object.entries(fields).map(([name, value]) => el('label', {}, name, Array.isArray(value)
      ? el('select', { name }, ...value.map(v => el('option', { value: v }, printable(v)))) : el('input', { name, value, autocomplete: 'off' }))), errorText, ...footer, el('div', { class: 'row' }, dismissButton, confirmButton));
  const dialog = el('dialog', { 'aria-labelledby': 'asked' }, form);
  form.addEventListener('submit', async e => {
    e.preventDefault();
    confirmButton.disabled = dismissButton.disabled = true; // Going back would no longer stop the change.
    errorText.textContent = '';
    try {
      const result = await work(Object.fromEntries(new FormData(form)));
      dialog.close();
      if (typeof result === 'function') result(); else toast(result);
    } catch (e) {
      if (!(e instanceof Failure)) throw e;
      errorText.textContent = e.message;
      confirmButton.disabled = dismissButton.disabled = false;
      if (!dialog.open) explain(title, e.message);
    }
  });
  dismissButton.addEventListener('click', () => dialog.close());
  open(dialog);
  // In a destructive dialog, the confirm button does not get the focus, so that a stray Enter
  // cannot trigger it.
  (danger ? dismissButton : $('input, select, textarea', form) ?? confirmButton).focus();
  return dialog;
}

let toastTimer;

// toast shows a message for five seconds.
export function toast(text) {
  clearTimeout(toastTimer);
  render($('#said'), text);
  toastTimer = setTimeout(() => render($('#said')), 5000);
}
