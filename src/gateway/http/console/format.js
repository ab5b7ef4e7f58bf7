// Formats numbers, sizes, durations and times for display. Times are in the browser's time zone.

/** Stands for a number that is unknown. */
export const NONE = '–';

/** @typedef {number | null | undefined} Measured */

const grouped = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];

/** @param {Measured} number */
export const count = (number) => (number == null ? NONE : grouped.format(number));

/**
 * `1 shard`, `1,200 shards`.
 * @param {number} number
 * @param {string} noun
 */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

/** @param {number} number */
const threeDigits = (number) => String(Number(number.toPrecision(3)));

/**
 * `0.25`, `987`, `9.87k`, `1.2M`.
 * @param {Measured} number
 */
export function compact(number) {
  if (number == null) return NONE;
  if (number < 10) return String(Number(number.toFixed(2)));
  let unit = 0;
  for (; number >= 999.5 && unit < 4; unit++) number /= 1000;
  return threeDigits(number) + ['', 'k', 'M', 'G', 'T'][unit];
}

/**
 * `12 B`, `3.4 MiB`.
 * @param {Measured} bytes
 */
export function size(bytes) {
  if (bytes == null) return NONE;
  let unit = 0;
  for (; bytes >= 1024 && unit < 5; unit++) bytes /= 1024;
  return `${bytes.toFixed(unit ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][unit]}`;
}

/**
 * Formats microseconds as `0.4 ms`, `120 ms` or `1.5 s`.
 * @param {Measured} us
 */
export function latency(us) {
  if (us == null) return NONE;
  if (us >= 1e6) return `${(us / 1e6).toFixed(1)} s`;
  return `${(us / 1000).toFixed(us < 100 ? 2 : us < 99_950 ? 1 : 0)} ms`;
}

/** @param {Measured} fraction */
export const percent = (fraction) => (fraction == null ? NONE : `${Math.floor(fraction * 100 + 1e-9)}%`);

/**
 * Formats a duration with at most two units: `8s`, `3m 20s`, `2d 4h`.
 * @param {Measured} ms
 */
export function duration(ms) {
  if (ms == null) return NONE;
  const s = Math.max(0, Math.round(ms / 1000));
  const parts = [Math.floor(s / 86_400), Math.floor(s / 3600) % 24, Math.floor(s / 60) % 60, s % 60];
  const first = parts.findIndex(Boolean);
  if (first < 0) return '0s';
  const shown = parts.map((part, at) => (part && at <= first + 1 ? part + 'dhms'[at] : ''));
  return shown.filter(Boolean).join(' ');
}

/** @type {Record<string, Record<string, number> | undefined>} */
const SUFFIXES = {
  ms: { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 },
  bytes: { GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10 },
};

/**
 * Formats a setting without rounding, as `nomad config set` accepts it: `90s`, `64MiB`.
 * @param {number} value
 * @param {string} unit
 */
export function settingText(value, unit) {
  const exact = Object.entries(SUFFIXES[unit] ?? {}).find(([, factor]) => value > 0 && value % factor === 0);
  return exact ? `${value / exact[1]}${exact[0]}` : String(value);
}

/**
 * `14:02:11`.
 * @param {number} ms
 */
export const clock = (ms) => new Date(ms).toTimeString().slice(0, 8);

/**
 * `Dec 26`.
 * @param {number} ms
 */
export const day = (ms) => `${MONTHS[new Date(ms).getMonth()]} ${new Date(ms).getDate()}`;

/**
 * The time of day, preceded by the date unless that is today's.
 * @param {number} ms
 */
export function moment(ms) {
  const [then, today] = [new Date(ms), new Date()];
  if (then.toDateString() === today.toDateString()) return clock(ms);
  const year = then.getFullYear() === today.getFullYear() ? '' : ` ${then.getFullYear()}`;
  return `${day(ms)}${year}, ${clock(ms)}`;
}

/**
 * The wall-clock part of a cluster timestamp. The timestamp itself does not fit in a number.
 * @param {string} ts
 */
export const timestampToMs = (ts) => Number(BigInt(ts) >> 16n);

/**
 * The last timestamp within a millisecond.
 * @param {number} ms
 */
export const msToTimestamp = (ms) => String((BigInt(Math.floor(ms)) << 16n) | 0xffffn);

/**
 * Capitalizes a word. Messages of the server keep their case, because they can start with a name such as `n3`.
 * @param {string} word
 */
export const capital = (word) => word.charAt(0).toUpperCase() + word.slice(1).replaceAll('_', ' ');
