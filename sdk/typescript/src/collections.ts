// Sets, maps and lists. A missing key counts as an empty collection, and removing the last element deletes the key.

import { type Expiry, toInteger, toTimestamp, toTtl } from "./data.js";
import * as wire from "./generated/nomad/v1/collections.js";
import { CollectionOperation as Operation, CollectionType as Type } from "./generated/nomad/v1/collections.js";
import { type Bytes, toBuffer, toBuffers } from "./keys.js";
import { type CallOptions, checkOptions } from "./options.js";
import type { Retrier } from "./retry.js";
import { type Incremented, type OrAccepted, orAccepted } from "./writes.js";

/** `ttlMs` applies only if the update creates the collection. */
export interface UpdateOptions extends CallOptions, Expiry {
  /** With `writes=available`: the `at` of the read on which the update is based. Later changes count as concurrent. */
  seen?: bigint | undefined;
}

export interface CollectionReadOptions extends CallOptions {
  /** Reads the state at this timestamp. */
  at?: bigint | undefined;
  /** Reads one node's replica, with the updates that it has accepted. This needs no quorum, and can be out of date. */
  local?: boolean | undefined;
}

/** Each method says what it counts. */
export type Updated = OrAccepted<{ count: number; ts: bigint }>;

type Element = Partial<wire.CollectionElement>;

/** What all types of collection share. An update is atomic, and takes 1 to 1,000 elements. */
export abstract class Collection {
  readonly #retrier: Retrier;
  readonly #key: Buffer;
  readonly #type: Type;

  /** @internal */
  constructor(retrier: Retrier, key: Bytes, type: Type) {
    this.#retrier = retrier;
    this.#key = toBuffer(key);
    this.#type = type;
  }

  /** Returns the number of elements. */
  async size(options: CollectionReadOptions = {}): Promise<number> {
    return Number((await this.read({ limit: 1n }, options)).length);
  }

  /** @internal */
  protected async update(operation: Operation, elements: Element[], options: UpdateOptions): Promise<Updated> {
    const response = await this.write({ operation, elements }, options);
    return orAccepted(response, { count: Number(response.result), ts: response.ts });
  }

  /** @internal */
  protected write(change: { operation: Operation; elements: Element[]; by?: bigint }, options: UpdateOptions) {
    checkOptions("an update of a collection", options, "ttlMs", "seen");
    const fields = { key: this.#key, ttlMs: toTtl(options), seen: toTimestamp("seen", options.seen) };
    const request = wire.CollectionUpdateRequest.create({ ...change, ...fields });
    return this.#retrier.write("update", request, this.#retrier.deadline(options));
  }

  /** @internal */
  protected read(selection: Partial<wire.CollectionReadRequest>, options: CollectionReadOptions) {
    checkOptions("a read of a collection", options, "at", "local");
    const fields = { key: this.#key, type: this.#type, at: toTimestamp("at", options.at), local: options.local };
    const request = wire.CollectionReadRequest.create({ ...fields, ...selection });
    return this.#retrier.read("read", request, this.#retrier.deadline(options));
  }

  /** @internal */
  protected async *scan<T>(options: CollectionReadOptions, convert: (element: wire.CollectionElement) => T) {
    let page = await this.read({}, options);
    const at = options.local ? 0n : page.at;
    for (;;) {
      for (const element of page.elements) {
        options.signal?.throwIfAborted();
        yield convert(element);
      }
      if (page.nextCursor === 0n) return;
      page = await this.read({ cursor: page.nextCursor, at }, options);
    }
  }
}

export class NomadSet extends Collection {
  /** @internal */
  constructor(retrier: Retrier, key: Bytes) {
    super(retrier, key, Type.COLLECTION_TYPE_SET);
  }

  /** Adds one or more members, and counts the new ones. */
  async add(members: Bytes | Iterable<Bytes>, options: UpdateOptions = {}): Promise<Updated> {
    return this.update(Operation.COLLECTION_OPERATION_SET_ADD, named(members), options);
  }

  /** Removes one or more members, and counts those that existed. */
  async remove(members: Bytes | Iterable<Bytes>, options: UpdateOptions = {}): Promise<Updated> {
    return this.update(Operation.COLLECTION_OPERATION_SET_REMOVE, named(members), options);
  }

  async has(member: Bytes, options: CollectionReadOptions = {}): Promise<boolean> {
    return (await this.read({ name: toBuffer(member) }, options)).elements.length > 0;
  }

  /** Iterates over the members at one timestamp, in any order. */
  members(options: CollectionReadOptions = {}): AsyncGenerator<Buffer, void> {
    return this.scan(options, ({ name }) => name);
  }
}

export class NomadMap extends Collection {
  /** @internal */
  constructor(retrier: Retrier, key: Bytes) {
    super(retrier, key, Type.COLLECTION_TYPE_MAP);
  }

  /** Sets fields, and counts the new ones. Pass an object, a `Map` or a list of pairs. */
  async put(
    entries: Readonly<Record<string, Bytes>> | Iterable<readonly [Bytes, Bytes]>,
    options: UpdateOptions = {},
  ): Promise<Updated> {
    if (typeof entries !== "object") throw new TypeError("the entries of a map must be an object or a list of pairs");
    const pairs = Symbol.iterator in entries ? [...entries] : Object.entries(entries);
    // A string would be split into its first two characters.
    if (!pairs.every(Array.isArray)) throw new TypeError("an entry of a map must be a pair of a field and a value");
    const elements = pairs.map(([name, value]) => ({ name: toBuffer(name), value: toBuffer(value) }));
    return this.update(Operation.COLLECTION_OPERATION_MAP_PUT, elements, options);
  }

  /** Deletes one or more fields, and counts those that existed. */
  async remove(fields: Bytes | Iterable<Bytes>, options: UpdateOptions = {}): Promise<Updated> {
    return this.update(Operation.COLLECTION_OPERATION_MAP_REMOVE, named(fields), options);
  }

  /** Adds to the decimal integer in a field. A missing field counts as 0. */
  async incr(field: Bytes, by: bigint | number = 1n, options: UpdateOptions = {}): Promise<OrAccepted<Incremented>> {
    const operation = Operation.COLLECTION_OPERATION_MAP_INCR;
    const response = await this.write({ operation, elements: named([field]), by: toInteger("by", by) }, options);
    return orAccepted(response, { value: response.result, ts: response.ts });
  }

  /** Sets fields to `1`, and counts the new ones. With `writes=available`, it wins over a concurrent `turnOff`. */
  async turnOn(flags: Bytes | Iterable<Bytes>, options: UpdateOptions = {}): Promise<Updated> {
    return this.update(Operation.COLLECTION_OPERATION_MAP_TURN_ON, named(flags), options);
  }

  /** Deletes the fields of flags, and counts those that existed. */
  async turnOff(flags: Bytes | Iterable<Bytes>, options: UpdateOptions = {}): Promise<Updated> {
    return this.update(Operation.COLLECTION_OPERATION_MAP_TURN_OFF, named(flags), options);
  }

  /** Returns the field's value, or `undefined` if the field does not exist. */
  async get(field: Bytes, options: CollectionReadOptions = {}): Promise<Buffer | undefined> {
    return (await this.read({ name: toBuffer(field) }, options)).elements[0]?.value;
  }

  /** Iterates over the fields and their values at one timestamp, in any order. */
  entries(options: CollectionReadOptions = {}): AsyncGenerator<[field: Buffer, value: Buffer], void> {
    return this.scan(options, ({ name, value }): [Buffer, Buffer] => [name, value]);
  }
}

export class NomadList extends Collection {
  /** @internal */
  constructor(retrier: Retrier, key: Bytes) {
    super(retrier, key, Type.COLLECTION_TYPE_LIST);
  }

  /** Appends one or more items, and counts all items of the list. */
  async push(items: Bytes | Iterable<Bytes>, options: UpdateOptions = {}): Promise<Updated> {
    return this.update(Operation.COLLECTION_OPERATION_LIST_PUSH, valued(items), options);
  }

  /** Like {@link push}, but adds each item to the front, so that the last becomes the first of the list. */
  async pushFront(items: Bytes | Iterable<Bytes>, options: UpdateOptions = {}): Promise<Updated> {
    return this.update(Operation.COLLECTION_OPERATION_LIST_PUSH_FRONT, valued(items), options);
  }

  /** Iterates over the items at one timestamp, in order. */
  items(options: CollectionReadOptions = {}): AsyncGenerator<Buffer, void> {
    return this.scan(options, ({ value }) => value);
  }
}

function named(names: Bytes | Iterable<Bytes>): Element[] {
  return toBuffers(names).map((name) => ({ name }));
}

function valued(values: Bytes | Iterable<Bytes>): Element[] {
  return toBuffers(values).map((value) => ({ value }));
}
