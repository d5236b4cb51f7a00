// The syntax of the search field for jobs.
import { Failure } from './api.js';
import { now, parseTime, toBase64 } from './words.js';

const invalid = (message, remedy) => new Failure(message, remedy, 'invalid_argument');

function time(text) {
  const today = new Date(now()).toISOString().slice(0, 10);
  const ms = parseTime(/^\d\d?:/.test(text) ? `${today} ${text.replace(/^\d:/, '0$&')}` : text);
  if (!(ms > 0)) throw invalid('enter a time in UTC, such as 14:00 or 2026-12-24T14:00');
  return ms;
}

function header(text) {
  const at = text.indexOf('=');
  if (at < 1) throw invalid('enter a header as header:NAME=VALUE');
  return { name: text.slice(0, at), value: toBase64(text.slice(at + 1)) };
}

function blocks(text) {
  if (text !== 'key') throw invalid('to find the dead jobs that block their keys, enter blocks:key');
  return true;
}

// filters maps the name of each filter to its field in a JobSelector, and the parser of its value.
const filters = {
  id: ['idPrefix', String],
  key: ['orderingKey', toBase64],
  blocks: ['blocksKey', blocks],
  task: ['headers', name => header('task=' + name)],
  header: ['headers', header],
  'failed-after': ['failedAfterMs', time],
  'failed-before': ['failedBeforeMs', time],
  from: ['fromMs', time],
  to: ['toMs', time],
};

// term matches either a quoted text, or a filter with its value.
const term = new RegExp(`"[^"]*"|(?:^|\\s)(${Object.keys(filters).join('|')}):((?:"[^"]*"|\\S)*)`, 'g');

// parseSearch converts a search to the fields of a JobSelector. The text outside the filters must
// occur in the last error, so a misspelt filter selects fewer jobs, and never more.
export function parseSearch(search) {
  const selector = {};
  const rest = search.replace(term, (whole, name, quoted) => {
    if (!name) return whole;
    const [field, parse] = filters[name];
    const value = quoted.replace(/"([^"]*)"/g, '$1');
    if (!value) throw invalid(`the filter ${name}: needs a value`, 'to search for that text in errors, put it in double quotes');
    if (field === 'headers') selector.headers = [...selector.headers ?? [], parse(value)];
    else if (field in selector) throw invalid(`the filter ${name}: must not be repeated`);
    else selector[field] = parse(value);
    return '';
  }).trim();
  if (rest) selector.errorContains = rest.replace(/^"([^"]+)"$/, '$1');
  return selector;
}
