// The polite live region, through which screen readers hear about changes.

/** Older messages are removed, so that a page that stays open for days does not grow. */
const MESSAGES_MAX = 5;

/** @param {string} message */
export function announce(message) {
  const region = document.getElementById('announcements');
  if (!region) return;
  const line = document.createElement('p');
  line.textContent = message;
  region.append(line);
  if (region.childElementCount > MESSAGES_MAX) region.firstElementChild?.remove();
}
