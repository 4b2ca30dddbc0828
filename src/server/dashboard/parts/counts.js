// Shows how many things are in each state. `tones` maps all states to their colours, in the order of display.

import { number } from './text.js';
import { html } from './view.js';

export const total = (counts, states = Object.keys(counts)) => states.reduce((sum, key) => sum + (counts[key] ?? 0), 0);

/** Each state has a minimum width, so one failure among 100,000 is visible. */
export function Bar({ counts, tones }) {
  return html`<div class="bar" aria-hidden="true">
    ${Object.entries(tones).filter(([state]) => counts[state]).map(([state, tone]) => html`
      <span class=${tone} style=${{ flexGrow: counts[state] }} title="${number(counts[state])} ${state}"></span>`)}
  </div>`;
}

/** A bar with a legend of the states that occur. `linkTo` returns the address for a state. */
export function Counts({ counts, tones, linkTo }) {
  return html`<${Bar} ...${{ counts, tones }} />
    <ul class="counts">${Object.entries(tones).filter(([state]) => counts[state]).map(([state, tone]) => html`<li>
      <a class="dot ${tone}" href=${linkTo(state)}><strong>${number(counts[state])}</strong> ${state}</a>
    </li>`)}</ul>`;
}

/** One tile for each state, and one for all. The tiles filter a list. */
export function Tiles({ counts, tones, linkTo, current }) {
  const tile = (state, count, tone) => html`<a class=${count ? tone : 'zero'} href=${linkTo(state)}
    aria-current=${state === current}>
    <strong>${number(count)}</strong> <span class=${state && 'dot'}>${state || 'all'}</span>
  </a>`;
  return html`<div class="tiles">
    ${tile('', total(counts), '')}
    ${Object.entries(tones).map(([state, tone]) => tile(state, counts[state] ?? 0, tone))}
  </div>`;
}
