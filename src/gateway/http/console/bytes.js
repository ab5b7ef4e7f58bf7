// Converts keys and values between bytes, base64 and the escaped text that the CLI prints.
//
// Escaped text contains no control, invisible or direction-changing character, and `unescape` restores its bytes.

/** @typedef {Uint8Array<ArrayBuffer>} Bytes */
/** @typedef {{ text: string, escaped: boolean }} Run A piece of plain text, or of escape sequences. */

const encoder = new TextEncoder();
// A byte order mark is part of the data.
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

const SPECIAL = /([\p{Cc}\\\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff\u{e0000}-\u{e007f}])/u;
/** In a name, these count as special too: spaces at either end or in a row, and characters that look like a space. */
const SPECIAL_IN_NAMES = new RegExp(`(${SPECIAL.source.slice(1, -1)}|^ | $| (?= )|(?<= ) |(?! )\\p{Zs})`, 'u');
/** @type {Record<string, string>} */
const SHORT = { '\n': '\\n', '\t': '\\t', '\r': '\\r', '\\': '\\\\' };

/** @param {string} text */
export const fromText = (text) => /** @type {Bytes} */ (encoder.encode(text));

/**
 * Returns null unless the bytes are UTF-8.
 * @param {Bytes} bytes
 */
export function toText(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/**
 * Encodes with the URL alphabet, without padding.
 * @param {Bytes} bytes
 */
export function toBase64(bytes) {
  const binary = Array.from(bytes, (byte) => String.fromCharCode(byte)).join('');
  return btoa(binary).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
}

/**
 * Decodes either alphabet.
 * @param {string} text
 */
export const fromBase64 = (text) =>
  Uint8Array.from(atob(text.replaceAll('-', '+').replaceAll('_', '/')), (char) => char.charCodeAt(0));

/**
 * Reads a field that the API sends as `NAME` if it is UTF-8, and otherwise as `NAME_b64`.
 * @param {Record<string, any>} object
 * @param {string} name
 */
export function field(object, name) {
  const encoded = object[`${name}_b64`];
  return encoded == null ? fromText(object[name] ?? '') : fromBase64(encoded);
}

/**
 * @param {Bytes} key
 * @param {Bytes} prefix
 */
export const startsWith = (key, prefix) => prefix.every((byte, at) => key[at] === byte);

/** @param {number} byte */
export const hex = (byte) => byte.toString(16).padStart(2, '0');

/**
 * Parses pairs of hexadecimal digits, ignoring white space. Returns null for any other text.
 * @param {string} text
 */
export function fromHex(text) {
  const digits = text.replace(/\s/g, '');
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) return null;
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/**
 * Splits bytes into valid text and single invalid bytes.
 * @param {Bytes} bytes
 * @returns {(string | number)[]}
 */
function utf8Chunks(bytes) {
  const whole = toText(bytes);
  if (whole !== null) return [whole];
  const chunks = [];
  for (let at = 0; at < bytes.length;) {
    const lead = bytes[at];
    const length = lead < 0x80 ? 1 : lead < 0xc2 ? 0 : lead < 0xe0 ? 2 : lead < 0xf0 ? 3 : lead < 0xf5 ? 4 : 0;
    const piece = bytes.subarray(at, at + length);
    const plausible = length > 0 && piece.every((byte, index) => index === 0 || byte >> 6 === 2);
    const char = plausible ? toText(piece) : null;
    chunks.push(char ?? lead);
    at += char === null ? 1 : length;
  }
  return chunks;
}

/**
 * Splits data into plain text and escape sequences.
 * @param {Bytes | string} data
 * @param {string} keep Special characters to leave as they are.
 * @param {boolean} isName Whether to escape the spaces that a reader would miss.
 */
export function runs(data, keep = '', isName = false) {
  /** @type {Run[]} */
  const all = [];
  /** @type {(text: string, escaped: boolean) => void} */
  const add = (text, escaped) => {
    const last = all.at(-1);
    if (last?.escaped === escaped) last.text += text;
    else if (text) all.push({ text, escaped });
  };
  for (const chunk of typeof data === 'string' ? [data] : utf8Chunks(data)) {
    if (typeof chunk === 'number') {
      add(`\\x${hex(chunk)}`, true);
      continue;
    }
    chunk.split(isName ? SPECIAL_IN_NAMES : SPECIAL).forEach((piece, at) => {
      if (at % 2 === 0 || keep.includes(piece)) return add(piece, false);
      const code = piece.codePointAt(0) ?? 0;
      add(SHORT[piece] ?? (code < 0x80 ? `\\x${hex(code)}` : `\\u{${code.toString(16)}}`), true);
    });
  }
  return all;
}

/**
 * @param {Bytes | string} data
 * @param {string} [keep]
 */
export const escape = (data, keep) => runs(data, keep).reduce((text, run) => text + run.text, '');

/** @param {Bytes} bytes */
export const escapeName = (bytes) => runs(bytes, '', true).reduce((text, run) => text + run.text, '');

/**
 * The inverse of `escape` and `escapeName`. Returns null for an invalid escape sequence.
 * @param {string} text
 */
export function unescape(text) {
  const bytes = [];
  for (const [at, piece] of text.split(/(\\(?:x[0-9a-fA-F]{2}|u\{[0-9a-fA-F]{1,6}\}|[ntr\\]))/).entries()) {
    if (at % 2 === 0) {
      if (piece.includes('\\')) return null;
      bytes.push(...fromText(piece));
    } else if (piece[1] === 'x') {
      bytes.push(parseInt(piece.slice(2), 16));
    } else if (piece[1] === 'u') {
      const code = parseInt(piece.slice(3), 16);
      if (code > 0x10ffff || (code >= 0xd800 && code < 0xe000)) return null;
      bytes.push(...fromText(String.fromCodePoint(code)));
    } else {
      bytes.push(...fromText(Object.keys(SHORT).find((char) => SHORT[char] === piece) ?? ''));
    }
  }
  return Uint8Array.from(bytes);
}

/**
 * Returns the text of a value, unless a text area would change it, as it does a carriage return, or would show it in
 * another order.
 * @param {Bytes} bytes
 */
export function editableText(bytes) {
  const text = toText(bytes);
  return text === null || /(?![\n\t])[\p{Cc}\u202a-\u202e\u2066-\u2069]/u.test(text) ? null : text;
}

/**
 * Whether `escape` would change any character that is not in `keep`.
 * @param {Bytes | string} data
 * @param {string} [keep]
 */
export const hasSpecial = (data, keep) => runs(data, keep).some((run) => run.escaped);

/**
 * Quotes one argument for a POSIX shell. The result has no invisible character, so it can be copied as it is shown.
 * @param {string} text
 */
export function quote(text) {
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(text)) return text;
  if (!hasSpecial(text, '\\\n')) return `'${text.replaceAll("'", "'\\''")}'`;
  const bytesOf = (/** @type {string} */ char) => Array.from(fromText(char), (byte) => `\\x${hex(byte)}`).join('');
  return `$'${text.replace(new RegExp(`${SPECIAL.source}|'`, 'gu'), bytesOf)}'`;
}

/**
 * A `nomad` command in which no operand can be taken for an option.
 * @param {string} verb Such as `user add`.
 * @param {string[]} operands
 * @param {string[]} options
 */
export function nomad(verb, operands, options = []) {
  const separator = operands.some((operand) => /^-./.test(operand)) ? ['--'] : [];
  return ['nomad', ...verb.split(' '), ...options, ...separator, ...operands].map(quote).join(' ');
}

/**
 * A `nomad` command for exactly this key.
 * @param {string} verb Such as `kv get`.
 * @param {Bytes} key
 * @param {string[]} options
 * @param {string[]} values Arguments that follow the key.
 */
export const keyCommand = (verb, key, options = [], values = []) =>
  nomad(verb, [escape(key), ...values], hasSpecial(key) ? ['--escaped', ...options] : options);

/**
 * The options that select exactly this prefix.
 * @param {Bytes} prefix
 */
export const prefixOptions = (prefix) => [`--prefix=${escape(prefix)}`, ...(hasSpecial(prefix) ? ['--escaped'] : [])];
