// Finds where values differ: objects by key, lists by element, and texts by word. `diff.js` shows the result.

import { diffArrays } from '../vendor/jsdiff.js';
import { letterAt, number } from './text.js';

/** A value up to this length stays on one line, and is compared as a whole in a list of changes. */
const LINE_MAX = 80;
/** Beyond this number of edits, a diff would block the browser. The parts are then compared by their positions. */
const EDITS_MAX = 500;
/** A changed part of a text up to this length is marked as a whole, because its equal words are a coincidence. */
const PHRASE_MAX = 24;
const WORD = /\p{RGI_Emoji}|[\p{L}\p{N}\p{M}]+|./gsv;
/** Characters that look like a space or like nothing. The joiner is missing, because emoji need it. */
const INVISIBLE = /[[\p{Cf}\p{Z}]--[ \u200d]]/gv;

export const isEqual = (one, other) => JSON.stringify(one) === JSON.stringify(other);
const isShort = (value) => JSON.stringify(value).length <= LINE_MAX;
/** An integer above 2^53 is an object too, but has no prototype. */
export const isObject = (value) => Boolean(value) && Object.getPrototypeOf(value) === Object.prototype;
/** A key can have a name that every object inherits, such as `constructor`. */
export const memberOf = (object, key) => (object && Object.hasOwn(object, key) ? object[key] : undefined);

/**
 * Splits a change into the smallest changes, each `{ path, before, after, from }`. `from` is the old index of an
 * element that has moved. A removed element has its index in the old list, and any other its index in the new one.
 */
export function smallestChanges(path, before, after) {
  if (isObject(before) && isObject(after)) {
    return Object.keys({ ...before, ...after })
      .map((key) => [/^[\w/-]+$/.test(key) ? key : JSON.stringify(key), memberOf(before, key), memberOf(after, key)])
      .flatMap(([key, old, now]) => (isEqual(old, now) ? [] : smallestChanges(`${path}.${key}`, old, now)));
  }
  const both = [before, after];
  if (!both.every(Array.isArray) || both.every(isShort)) return [{ path, before, after }];
  const { sources, removed } = align(before, after);
  const changeOf = (element, index) => {
    const [place, { from, hasMoved } = {}] = [`${path}[${index}]`, sources[index]];
    if (hasMoved) return [{ path: place, after: element, from }];
    if (isEqual(before[from], element)) return [];
    // The equal members of a short element tell which one it is.
    const old = before[from];
    if (old === undefined || [old, element].every(isShort)) return [{ path: place, before: old, after: element }];
    return smallestChanges(place, old, element);
  };
  const removals = removed.map(({ from }) => ({ path: `${path}[${from}]`, before: before[from] }));
  return [...removals, ...after.flatMap(changeOf)];
}

/**
 * Returns the JSON of a value as pieces `{ text, differs, isText }`, which tell what it shares with all `rivals` and
 * what it does not. An empty piece stands where a rival has more. With an `indent`, long values get several lines.
 *
 * Lists and objects are shortened to the `limits` by whole members, which a piece `{ omitted }` counts. Only a piece of
 * one string (`isText`) may be cut further, because any other cut could splice two elements into a false one.
 */
export function piecesOf(value, rivals, limits, indent) {
  const room = rivals.every((rival) => isEqual(rival, value)) ? limits.plain : limits.context;
  return joined(valuePieces(value, rivals, { limits, indent, room }));
}

/** Like `piecesOf`, for a text without quotes. */
export function textPieces(text, rivals) {
  const ranges = rivals.flatMap((rival) => differingRanges(text, rival)).sort(([one], [other]) => one - other);
  const pieces = [];
  let done = 0;
  for (const [start, end] of ranges) {
    const own = text.slice(Math.max(done, start), end);
    pieces.push({ text: text.slice(done, start) }, { text: own, differs: true });
    done = Math.max(done, end);
  }
  return joined([...pieces, { text: text.slice(done) }].map((piece) => ({ ...piece, isText: true })));
}

/** `layout.room` is the number of characters for a list or an object without differences. */
function valuePieces(value, allRivals, layout) {
  const rivals = allRivals.filter((rival) => !isEqual(rival, value));
  if (!rivals.length && isShort(value)) return [{ text: JSON.stringify(value) }];
  const isAlike = (isKind) => isKind(value) && rivals.every(isKind);
  const own = isShort(value) ? { ...layout, indent: undefined } : layout;
  if (isAlike(Array.isArray)) return listPieces(value, rivals, own);
  if (isAlike(isObject)) return objectPieces(value, rivals, own);
  if (isAlike((each) => typeof each === 'string')) {
    return [{ text: '"' }, ...textPieces(value, rivals).map(escaped), { text: '"' }];
  }
  if (!rivals.length) return [{ text: JSON.stringify(value) }];
  const pieces = valuePieces(value, [], { ...layout, room: layout.limits.marked });
  return pieces.map((piece) => ({ ...piece, differs: true }));
}

function escaped({ text, differs }) {
  const json = JSON.stringify(text).slice(1, -1);
  const escape = (letter) => `\\u{${letter.codePointAt(0).toString(16)}}`;
  return { text: differs ? json.replace(INVISIBLE, escape) : json, differs, isText: true };
}

function listPieces(list, rivals, layout) {
  const alignments = rivals.map((rival) => align(rival, list));
  function counterparts(index) {
    const sources = alignments.map(({ sources }) => sources[index]);
    return sources.map((source, n) => (source && !source.hasMoved ? rivals[n][source.from] : undefined));
  }
  const members = list.map((value, index) => ({ value, rivals: counterparts(index) }));
  const gaps = new Set(alignments.flatMap(({ removed }) => removed.map(({ at }) => at)));
  return containerPieces('[]', members, gaps, layout);
}

function objectPieces(object, rivals, layout) {
  const members = Object.entries(object)
    .map(([key, value]) => ({ key, value, rivals: rivals.map((rival) => memberOf(rival, key)) }));
  const lacksKeys = rivals.some((rival) => Object.keys(rival).some((key) => !Object.hasOwn(object, key)));
  const gaps = new Set(lacksKeys ? [members.length] : []);
  return containerPieces('{}', members, gaps, layout);
}

/** `gaps` has the indexes of the members before which a rival has more. */
function containerPieces([open, close], members, gaps, layout) {
  const { indent } = layout;
  const inner = indent === undefined ? undefined : `${indent}  `;
  const lineBreak = (indent) => (indent === undefined ? '' : `\n${indent}`);
  const gapAt = (index) => (gaps.has(index) ? [{ text: lineBreak(inner) }, { text: '', differs: true }] : []);
  const label = (key) => (key === undefined ? '' : `${JSON.stringify(key)}:${inner ? ' ' : ''}`);
  const pieces = withOmissions(members, gaps, layout).flatMap(({ key, value, rivals, index, omitted }) => [
    { text: index > 0 ? ',' : '' },
    ...gapAt(index),
    { text: lineBreak(inner) },
    ...(omitted ? [{ omitted }] : [
      { text: label(key), differs: rivals.includes(undefined) },
      ...valuePieces(value, rivals, { ...layout, indent: inner }),
    ]),
  ]);
  return [{ text: open }, ...pieces, ...gapAt(members.length), { text: `${lineBreak(indent)}${close}` }];
}

/**
 * Gives each member its `index`, and replaces each long run of equal members by one `{ index, omitted }`. It keeps the
 * differences with their neighbours. If there is no difference, it keeps the first members.
 */
function withOmissions(members, gaps, { limits: { context, neighbours }, room }) {
  const differs = members.map(({ value, rivals }) => rivals.some((rival) => !isEqual(rival, value)));
  const isPlain = gaps.size === 0 && !differs.includes(true);
  const places = [...gaps].map((gap) => gap - 0.5).concat([...differs.keys()].filter((index) => differs[index]));
  const near = new Set();
  for (const place of places) {
    for (let index = Math.ceil(place - neighbours); index <= place + neighbours; index++) near.add(index);
  }
  const lengthOf = ({ key = '', value }) => key.length + JSON.stringify(value).length + 1;
  const runs = [];
  let length = 0;
  for (const [index, member] of members.entries()) {
    const isKept = isPlain ? length < room : near.has(index);
    if (runs.at(-1)?.isKept !== isKept || gaps.has(index)) runs.push({ isKept, start: length, members: [] });
    length += lengthOf(member);
    runs.at(-1).members.push({ ...member, index });
    runs.at(-1).end = length;
  }
  // A few characters are not worth a click.
  return runs.flatMap(({ isKept, start, end, members }) => (isKept || end - start <= 3 * context ? members
    : [{ index: members[0].index, omitted: `${number(members.length)} ${isPlain ? 'more' : 'equal'}` }]));
}

function joined(pieces) {
  const all = [];
  for (const { text = '', differs = false, isText = false, omitted } of pieces) {
    const last = all.at(-1);
    if (last && !last.omitted && !omitted && last.differs === differs && last.isText === isText) last.text += text;
    else if (text || differs || omitted) all.push({ text, differs, isText, omitted });
  }
  return all;
}

/**
 * Finds the elements of `list` in `old`. `sources` has `{ from, hasMoved }` for each element that is not new, also if
 * it has changed. `removed` has `{ from, at }` for the other old elements, where `at` is their place in `list`.
 */
function align(old, list) {
  const [oldTexts, texts] = [old, list].map((elements) => elements.map((element) => JSON.stringify(element)));
  const indexes = (start, end) => Array.from({ length: end - start }, (_, n) => start + n);
  const exact = hunksOf(oldTexts, texts);
  const hunks = exact ?? [{ oldStart: 0, oldEnd: old.length, start: 0, end: list.length }];
  const gone = hunks.map(({ oldStart, oldEnd }) => indexes(oldStart, oldEnd));
  const movable = Map.groupBy(exact ? gone.flat() : [], (from) => oldTexts[from]);
  const sources = [];
  const moved = new Set();
  let from = 0;
  for (const { oldEnd, start, end } of [...hunks, { start: list.length, end: list.length }]) {
    while (sources.length < start) sources.push({ from: from++ });
    for (const text of texts.slice(start, end)) {
      const origin = movable.get(text)?.shift();
      moved.add(origin);
      sources.push(origin === undefined ? undefined : { from: origin, hasMoved: true });
    }
    from = oldEnd;
  }
  // Where some elements went and others came, each counts as a change of the one in its place.
  const removed = hunks.flatMap(({ start, end }, n) => {
    const replaced = gone[n].filter((from) => !moved.has(from));
    const added = indexes(start, end).filter((index) => !sources[index]).slice(0, replaced.length);
    added.forEach((index, nth) => (sources[index] = { from: replaced[nth] }));
    return replaced.slice(added.length).map((from) => ({ from, at: end }));
  });
  return { sources, removed };
}

/** The ranges in which two lists of strings differ. Undefined if they differ too much. */
function hunksOf(old, now) {
  const changes = diffArrays(old, now, { maxEditLength: EDITS_MAX });
  if (!changes) return undefined;
  const hunks = [];
  let [oldEnd, end, open] = [0, 0, null];
  for (const { added, removed, count } of changes) {
    if (!added && !removed) open = null;
    else if (!open) hunks.push((open = { oldStart: oldEnd, start: end }));
    if (!added) oldEnd += count;
    if (!removed) end += count;
    if (open) Object.assign(open, { oldEnd, end });
  }
  return hunks;
}

/** The ranges `[start, end]` of `text` that `rival` lacks. */
function differingRanges(text, rival) {
  if (text === rival) return [];
  const shared = Math.min(text.length, rival.length);
  let [head, tail] = [0, 0];
  while (head < shared && text[head] === rival[head]) head++;
  while (head + tail < shared && text.at(-1 - tail) === rival.at(-1 - tail)) tail++;
  const start = letterAt(text, head).start;
  const end = text.length - tail > start ? letterAt(text, text.length - tail - 1).end : start;
  if (end - start <= PHRASE_MAX) return [[start, end]];
  const words = text.slice(start, end).match(WORD);
  const hunks = hunksOf(rival.slice(start, end + rival.length - text.length).match(WORD) ?? [], words);
  const offsets = [start];
  for (const word of words) offsets.push(offsets.at(-1) + word.length);
  return hunks?.map((hunk) => [offsets[hunk.start], offsets[hunk.end]]) ?? [[start, end]];
}
