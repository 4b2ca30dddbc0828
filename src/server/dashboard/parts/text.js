// Turns numbers, times and values into text.

const NUMBER = new Intl.NumberFormat('en');
const COMPACT = new Intl.NumberFormat('en', { notation: 'compact' });
const LETTERS = new Intl.Segmenter();
const NAMES_MAX = 3;

export const number = (value) => NUMBER.format(value);
export const compact = (value) => COMPACT.format(value);
export const many = (count, noun) => `${number(count)} ${noun}${count === 1 ? '' : 's'}`;
export const words = (name) => name.replaceAll('_', ' ');

/** The range of the letter at an index. A cut inside it would break an emoji, or take the accent from a letter. */
export function letterAt(text, index) {
  const { index: start = text.length, segment = '' } = LETTERS.segment(text).containing(index) ?? {};
  return { start, end: start + segment.length };
}

/** Leaves out the middle of a long text, because similar names and values often differ at their ends. */
export function cut(text, length) {
  if (text.length <= length) return text;
  const [from, to] = [length / 2, text.length - length / 2].map((index) => letterAt(text, index).start);
  return `${text.slice(0, from)}…${text.slice(to)}`;
}

export const json = (value, length = 120) => cut(JSON.stringify(value) ?? '', length);

/** The local time, as in `2026-01-31 18:05:09`. */
export const time = (at) => exactTime(at).replace(/\.\d{3}$/, '');

/** The local time with milliseconds. */
export function exactTime(at) {
  const date = new Date(at);
  return new Date(date - date.getTimezoneOffset() * 60e3).toJSON()?.slice(0, 23).replace('T', ' ') ?? `${at}`;
}

export function pairs(object, length = 160) {
  return cut(Object.entries(object ?? {}).map(([key, value]) => `${key}: ${json(value, 48)}`).join(', '), length);
}

/** The nodes that have made a write, and the tokens or users that have asked them. */
export function writers({ by, authors = [] }) {
  return authors.length > 0 ? `${names(by)} (${names(authors)})` : names(by);
}

export function names(all) {
  const rest = all.length - NAMES_MAX;
  const parts = rest > 0 ? [...all.slice(0, NAMES_MAX), `${number(rest)} more`] : all;
  return parts.length > 1 ? `${parts.slice(0, -1).join(', ')} and ${parts.at(-1)}` : parts.join('');
}

export function duration(ms) {
  const [unit, size] = [['d', 86_400e3], ['h', 3_600e3], ['min', 60e3]].find(([, size]) => ms >= size) ?? ['s', 1e3];
  return `${Math.round(ms / size)} ${unit}`;
}

/** The two largest units, as in `4 min 10 s`. */
export function countdown(ms) {
  const seconds = Math.ceil(ms / 1e3);
  const parts = { h: Math.floor(seconds / 3_600), min: Math.floor(seconds / 60) % 60, s: seconds % 60 };
  const units = (parts.h ? ['h', 'min'] : ['min', 's']).filter((unit) => parts[unit]);
  return units.map((unit) => `${parts[unit]} ${unit}`).join(' ') || '0 s';
}

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(count || 1) / 10));
  return `${Number((count / 1024 ** power).toFixed(1))} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

/** A positional argument of a command to paste, with the options that follow it. src/base/shell.rs has the rules. */
export function operand(name, options = '') {
  const quoted = /^[\w+./:@-]+$/.test(name) ? name : `'${name.replaceAll("'", "'\\''")}'`;
  return (name.startsWith('-') ? `${options} -- ${quoted}` : `${quoted} ${options}`).trim();
}
