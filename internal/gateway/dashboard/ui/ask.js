// Questions before changes.
import { Failure } from './api.js';
import { $, el, fill, visible } from './words.js';

// ask says what a change will do, and does it if the person agrees. fields are what the person can set, by name, with their first
// values, or with a list to choose from. work does the change, once, and returns what to say then, or a function that asks the next question.
export function ask({ title, text, fields = {}, verb, danger = false, work }) {
  const before = document.activeElement, failed = el('p', { class: 'fail', role: 'alert' });
  const no = el('button', { type: 'button' }, 'Leave it'), yes = el('button', { class: 'main' + (danger ? ' danger' : '') }, verb);
  const form = el('form', { method: 'dialog' }, el('h2', { id: 'asked' }, title), el('p', {}, text),
    ...Object.entries(fields).map(([name, value]) => el('label', {}, name, Array.isArray(value)
      ? el('select', { name }, ...value.map(v => el('option', { value: v }, visible(v)))) : el('input', { name, value, autocomplete: 'off' }))), failed, el('div', { class: 'row' }, no, yes));
  const box = el('dialog', { 'aria-labelledby': 'asked' }, form);
  form.addEventListener('submit', async e => {
    e.preventDefault();
    yes.disabled = true;
    try {
      const done = await work(Object.fromEntries(new FormData(form)));
      box.close();
      if (typeof done === 'function') done(); else say(done);
    } catch (e) {
      if (!(e instanceof Failure)) throw e;
      failed.textContent = e.message;
      yes.disabled = false;
    }
  });
  no.addEventListener('click', () => box.close());
  box.addEventListener('close', () => { box.remove(); if (!$('dialog')) before.focus(); });
  document.body.append(box);
  box.showModal();
  // What destroys is not one key away.
  ($('input, select', form) ?? (danger ? no : yes)).focus();
}

let quiet;

// say shows a sentence for a moment.
export function say(text) {
  clearTimeout(quiet);
  fill($('#said'), text);
  quiet = setTimeout(() => fill($('#said')), 5000);
}
