// The choices that the browser remembers: the theme, and whether single-key shortcuts are enabled.
import { effect, signal } from './vendor/preact.js';

/**
 * A signal that is kept in local storage.
 * @param {string} name
 * @param {string} initial
 */
function stored(name, initial) {
  const choice = signal(initial);
  try {
    choice.value = localStorage.getItem(`nomad.${name}`) ?? initial;
    effect(() => localStorage.setItem(`nomad.${name}`, choice.value));
  } catch {
    // The browser blocks site data, so the choice lasts until the page is closed.
  }
  return choice;
}

/** `system`, `light` or `dark`. */
export const theme = stored('theme', 'system');
/** `on` or `off`. */
export const shortcuts = stored('shortcuts', 'on');

effect(() => {
  document.documentElement.dataset.theme = theme.value;
});
