// Validation of the objects that callers pass. Nearly all properties are optional, so ignoring a misspelled one would
// select every key, drop a condition or store a key forever.

/** Throws a `TypeError` unless `value` is an object that has no other properties than `known`. */
export function checkProperties<T extends object>(what: string, value: T, known: readonly (keyof T)[]): void {
  // An array, a map or a promise has none of the properties, so it would count as `{}`.
  if (Object.prototype.toString.call(value) !== "[object Object]") {
    throw new TypeError(`${what} must be an object; its properties can be ${known.join(", ")}`);
  }
  const unknown = Object.keys(value).find((name) => !known.includes(name as keyof T));
  if (unknown !== undefined) {
    throw new TypeError(`unknown property \`${unknown}\` in ${what}; the properties can be ${known.join(", ")}`);
  }
}
