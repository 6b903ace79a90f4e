// Shortens names so that those with a long common prefix, such as the pods of one deployment, stay different.

import { h, say } from './dom.js';

/** The letters that are kept at a name's start, and before and after each place where it differs from another. */
const KEPT = { start: 7, before: 3, after: 5 };
/** The letters at a name's end that stay visible in a narrow cell. */
const END_LETTERS = 7;

/** Maps each of `names` to a label of at most `max` letters. Different names get different labels. */
export function distinctLabels(names, max) {
  const spelled = [...new Set(names)].map((name) => [...name]);
  const labels = new Map();
  const used = new Set();
  for (const letters of spelled) {
    const differences = spelled.filter((other) => other !== letters).map((other) => commonLength(letters, other));
    const short = letters.length <= max ? letters.join('') : shorten(letters, differences, max);
    let label = short;
    for (let number = 2; used.has(label); number++) label = `${[...short].slice(0, max - 4).join('')} #${number}`;
    used.add(label);
    labels.set(letters.join(''), label);
  }
  return labels;
}

function commonLength(one, other) {
  const index = one.findIndex((letter, at) => letter !== other[at]);
  return index < 0 ? one.length : index;
}

const range = (start, length) => Array.from({ length }, (_, offset) => start + offset);

/** Keeps as many letters as fit, in the order of their importance, and writes an ellipsis for each gap. */
function shorten(letters, differences, max) {
  const places = [...new Set(differences)].sort((a, b) => b - a);
  const wanted = [
    ...places,
    ...range(0, KEPT.start),
    ...places.flatMap((place) => range(place, KEPT.after)),
    ...places.flatMap((place) => range(place - KEPT.before, KEPT.before).reverse()),
    ...range(0, max),
  ];
  const kept = new Set();
  const spell = () => [...kept, letters.length].sort((a, b) => a - b)
    .flatMap((at, index, all) => [...(at - (all[index - 1] ?? -1) > 1 ? ['…'] : []), ...letters.slice(at, at + 1)]);
  for (const at of wanted) {
    if (at < 0 || at >= letters.length || kept.has(at)) continue;
    kept.add(at);
    if (spell().length > max) kept.delete(at);
  }
  return spell().join('');
}

/** Sets the text of `element` so that a lack of room cuts its middle, and not its end. */
export function sayWithEnd(element, text) {
  if (!element.firstChild) element.append(h('span.name', {}, h('span'), h('span')));
  const [start, end] = element.firstChild.children;
  const letters = [...text];
  const split = letters.length > 2 * END_LETTERS ? letters.length - END_LETTERS : letters.length;
  say(start, letters.slice(0, split).join(''));
  say(end, letters.slice(split).join(''));
}

/** Copies a selection within such a name as one line. The browser would put a line break between its two parts. */
export function copyNameWhole(event) {
  const selection = getSelection();
  const [first, last] = [selection.anchorNode, selection.focusNode].map((node) => (node instanceof Element ? node : node?.parentElement)?.closest('.owner-name'));
  if (!first || first !== last) return;
  event.clipboardData.setData('text/plain', selection.getRangeAt(0).toString());
  event.preventDefault();
}
