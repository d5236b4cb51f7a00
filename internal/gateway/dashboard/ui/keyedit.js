// The dialogs that create, edit and delete a key. Each change is conditional on the revision that the
// user has seen. kv is a KeyValue of the API.
import { call, Failure } from './api.js';
import { confirmAction, consent } from './ask.js';
import { valueView } from './diff.js';
import { keyInput, keyText, parseKey } from './keynames.js';
import { $, clip, el, toHex, toText } from './words.js';

const nameOf = kv => clip(keyText(atob(kv.key)), 80);

function textFormat(label, lineEnding) {
  const parse = text => new TextEncoder().encode(text.replaceAll('\n', lineEnding));
  function format(bytes) {
    const text = toText(bytes), lines = text?.split(lineEnding);
    return lines?.every(line => !/(?!\t)\p{Cc}/u.test(line)) ? lines.join('\n') : undefined;
  }
  return { label, parse, format };
}

function parseHex(text) {
  try {
    return Uint8Array.fromHex(text.replace(/\s/g, ''));
  } catch {
    throw new Failure('the value must consist of pairs of hexadecimal digits');
  }
}

// A text area turns each line ending into LF. The function format therefore returns undefined for
// a value that parse could not restore exactly.
const formats = {
  lf: textFormat('Text', '\n'),
  crlf: textFormat('Text with CRLF line endings', '\r\n'),
  hex: { label: 'Hexadecimal', parse: parseHex, format: toHex },
};

// ValueEditor edits bytes in one of the formats.
class ValueEditor {
  area = el('textarea', { name: 'value', spellcheck: 'false', autocapitalize: 'off', autocomplete: 'off' });
  select = el('select', { name: 'format' }, ...Object.entries(formats).map(([value, { label }]) => el('option', { value }, label)));
  elements = [el('label', {}, 'Value', this.area), el('label', {}, 'Format', this.select)];

  constructor(base64 = '') {
    this.show(Uint8Array.fromBase64(base64), Object.keys(formats));
    this.initialText = this.area.value;
    this.select.addEventListener('change', () => this.convert());
  }

  get bytes() { return formats[this.format].parse(this.area.value); }

  get isChanged() { return this.area.value !== this.initialText; }

  // show uses the first of the named formats that can represent the bytes.
  show(bytes, names) {
    const name = names.find(name => formats[name].format(bytes) !== undefined);
    if (!name) throw new Failure('these bytes cannot be edited as text without a loss');
    this.area.value = formats[name].format(bytes);
    this.select.value = this.format = name;
  }

  // convert keeps the bytes, unless the user has chosen other line endings for a text.
  convert() {
    const wanted = this.select.value, errorText = $('.fail', this.select.form);
    errorText.textContent = '';
    try {
      if (wanted === 'hex') this.show(this.bytes, ['hex']);
      else if (this.format === 'hex') this.show(this.bytes, [wanted, 'lf', 'crlf']);
      else this.format = wanted;
    } catch (e) {
      if (!(e instanceof Failure)) throw e;
      errorText.textContent = e.message;
      this.select.value = this.format;
    }
  }
}

// Conflict shows the version that another client has written, and lets the user agree to replace it.
class Conflict {
  preview = el('pre', { class: 'diff', dir: 'auto', tabindex: 0, 'aria-label': 'Current value', hidden: '' });
  consent = consent();
  elements = [this.preview, this.consent.element];

  // show takes the current version of a key, which is undefined if the key does not exist.
  show(key, kv) {
    this.shown = { key, kv };
    this.preview.hidden = !kv;
    this.preview.replaceChildren(...valueView(kv?.value ?? ''));
    return this.isAccepted(key);
  }

  isAccepted(key) {
    if (this.shown?.key !== key) return false;
    const { kv } = this.shown;
    return this.consent.isGiven(kv ? `Replace this value, of revision ${kv.modRevision}` : 'Create the key again, without a lease');
  }
}

// save writes a key if it still has the version `seen`, or is still missing. It returns a message.
async function save({ keyspace, key, value }, seen, conflict) {
  const expected = conflict.isAccepted(key) ? conflict.shown.kv : seen;
  const condition = expected ? { ifRevision: expected.modRevision, lease: expected.lease } : { ifAbsent: true };
  try {
    await call('KV/Put', { keyspace, key, value, ...condition });
    return 'Saved.';
  } catch (e) {
    if (e.reason === 'unknown_outcome') throw new Failure('it is unknown whether the value was saved', 'you can safely save again', e.reason);
    const hasLostLease = e.reason === 'not_found' && expected?.lease;
    if (e.reason !== 'compare_failed' && !hasLostLease) throw e;
  }
  const { kv } = await call('KV/Get', { keyspace, key });
  if (kv && (kv.value ?? '') === value) return 'The key already has this value.'; // An earlier attempt may have succeeded.
  conflict.show(key, kv);
  if (!kv) throw new Failure('your value was not saved, because the key no longer exists');
  throw new Failure(`your value was not saved, because the key ${seen ? 'has changed' : 'already exists'}. It now has this value:`);
}

// protect keeps Escape, and leaving the page, from discarding what the user has typed.
function protect(dialog, editor) {
  const guard = e => { if (dialog.open && editor.isChanged) e.preventDefault(); };
  dialog.addEventListener('keydown', e => { if (e.key === 'Escape') guard(e); });
  dialog.addEventListener('cancel', guard);
  dialog.addEventListener('close', () => removeEventListener('beforeunload', guard));
  addEventListener('beforeunload', guard);
}

// createKey suggests a name, and passes the new key to onCreated.
export function createKey(keyspace, suggestion, onCreated) {
  const editor = new ValueEditor(), conflict = new Conflict();
  const name = el('input', { name: 'key', class: 'mono', value: keyInput(suggestion), required: '', autocapitalize: 'off', autocomplete: 'off' });
  protect(confirmAction({
    title: 'New key', text: 'An existing key is not overwritten.', verb: 'Create',
    details: [el('label', {}, 'Key', name), ...editor.elements], footer: conflict.elements,
    async work() {
      const key = parseKey(name.value);
      await save({ keyspace, key: btoa(key), value: editor.bytes.toBase64() }, undefined, conflict);
      return () => onCreated(key);
    },
  }), editor);
  name.setSelectionRange(name.value.length, name.value.length);
}

export function editKey(keyspace, kv, refresh) {
  const editor = new ValueEditor(kv.value), conflict = new Conflict();
  protect(confirmAction({
    title: 'Edit ' + nameOf(kv), verb: 'Save',
    text: `The value is saved only if the key still has revision ${kv.modRevision}.${kv.lease ? ' The key keeps its lease.' : ''}`,
    details: editor.elements, footer: conflict.elements,
    work: async () => save({ keyspace, key: kv.key, value: editor.bytes.toBase64() }, kv, conflict).finally(refresh),
  }), editor);
}

export function deleteKey(keyspace, kv, refresh) {
  const { key, modRevision } = kv;
  confirmAction({
    title: `Delete ${nameOf(kv)}?`, verb: 'Delete 1 key', danger: true,
    text: `The key is deleted only if it still has revision ${modRevision}.`,
    async work() {
      const { succeeded, results } = await call('KV/Txn', {
        keyspace, compares: [{ key, target: 'TARGET_MOD_REVISION', number: modRevision }],
        then: [{ delete: { key } }], else: [{ range: { key, keysOnly: true } }],
      }).finally(refresh);
      if (succeeded) return 'Deleted.';
      if (!results[0].range.kvs) return 'The key had already been deleted.';
      throw new Failure('the key has changed, so it was not deleted', 'go back, and check its new value');
    },
  });
}
