// Lets Back return to the same place: the same page of each list, and the same scroll position.

import { useState } from './vendor/hooks.js';

/** Like `useState`, but the browser's history keeps the value. So Back, Forward and a reload return to it. */
export function useRemembered(key, initial) {
  const [value, setValue] = useState(history.state?.[key] ?? initial);
  function change(changed) {
    remember(key, changed);
    setValue(changed);
  }
  return [value, change];
}

function remember(key, value) {
  history.replaceState({ ...history.state, [key]: value }, '');
}

// The browser would restore the scroll position before the page has its data, and so end at the top.
history.scrollRestoration = 'manual';
const growth = new ResizeObserver(() => {
  scrollTo(0, history.state?.scrollY ?? 0);
  if (!document.querySelector('[aria-busy]')) growth.disconnect();
});
addEventListener('click', () => remember('scrollY', scrollY), { capture: true });
addEventListener('hashchange', () => {
  growth.disconnect();
  if (history.state?.scrollY) growth.observe(document.body);
});
