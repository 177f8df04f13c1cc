/** Frames: a header, a tag, a MessagePack map and tensors; specs/wire-protocol.md, "Frames". The encoding is canonical. */

import { decode as unpack, encode as pack, ExtData } from "@msgpack/msgpack";
import { HansaError } from "./errors.js";
import { type Fields, type Message, type Tag, type Tensor, type Type, type Words, messages } from "./messages.js";

const HEADER = 20;
const LONGEST_BODY = 1 << 26;
const INT64 = 1n << 63n;
const LEAST = { int: -INT64, count: 0n, number: 1n };
const TEXTS = {
  run: /^[0-9a-f]{16}$/,
  lane: /^([0-9a-f]{16})?$/,
  name: /^[^]{0,64}$/u,
  tag: /^[^]{0,255}$/u,
  sentence: /^[^]{0,4000}$/u,
  epoch: /^[0-9a-f]{32}$/,
  "epoch or empty": /^([0-9a-f]{32})?$/,
  text: /^/,
};

const malformed = (what: string) => new HansaError("MalformedMessage", what);
const padded = (size: number) => Math.ceil(size / 16) * 16;
/** Compare two strings by their UTF-8 bytes, the order of map keys. */
export const byBytes = (a: string, b: string) => Buffer.compare(Buffer.from(a), Buffer.from(b));

/** Encode a message as a frame. */
export function encode<T extends Tag>(tag: T, fields: Fields<T>): Buffer {
  const writer = new Writer();
  writer.write(messages[tag], fields);
  const body = Buffer.concat(writer.body.map((piece) => piece.bytes));
  const tensors = Buffer.concat(writer.tensors);
  const header = Buffer.alloc(HEADER);
  header.write("HNSA\x01", "latin1");
  header.writeUInt8(tag.length, 5);
  header.writeUInt32LE(body.length, 8);
  header.writeBigUInt64LE(BigInt(tensors.length), 12);
  const head = Buffer.concat([header, Buffer.from(tag), body]);
  return Buffer.concat([head, Buffer.alloc(padded(head.length) - head.length), tensors]);
}

/** Decode a frame. It must have one of the given tags and be in canonical form. */
export function decode<T extends Tag>(data: Uint8Array, tags: readonly T[]): Message<T> {
  const frame = Buffer.from(data.buffer, data.byteOffset, data.length);
  if (frame.length < HEADER || frame.toString("latin1", 0, 5) !== "HNSA\x01" || frame.readUInt16LE(6) !== 0) {
    throw malformed("invalid frame header: expected version 1");
  }
  const start = HEADER + frame.readUInt8(5);
  const end = start + frame.readUInt32LE(8);
  if (end - start > LONGEST_BODY) throw new HansaError("OversizedMessage", `a body of ${end - start} bytes`);
  const tensors = frame.subarray(padded(end));
  if (frame.length < padded(end) || BigInt(tensors.length) !== frame.readBigUInt64LE(12)) {
    throw malformed("frame length does not match its header");
  }
  const name = frame.toString("latin1", HEADER, start);
  const tag = tags.find((one) => one === name);
  if (tag === undefined) throw new HansaError("UnknownMessage", `a message tagged '${name}' is not accepted here`);
  let fields: Fields<T>;
  try {
    fields = read(messages[tag], unpack(frame.subarray(start, end), { useBigInt64: true }), tensors) as Fields<T>;
  } catch (error) {
    throw malformed(`${tag}: ${(error as Error).message}`);
  }
  const writer = new Writer();
  writer.write(messages[tag], fields);
  const padding = frame.subarray(end, padded(end));
  if (!writer.wrote(frame.subarray(start, end)) || !Buffer.concat(writer.tensors).equals(tensors) || padding.some(Boolean)) {
    throw malformed(`${tag}: non-canonical frame`);
  }
  return { tag, fields } as Message<T>;
}

/** Validate a decoded value, and convert it to its TypeScript representation. */
function read(type: Type, value: unknown, tensors: Buffer): unknown {
  if (typeof type === "string") return readWord(type, value, tensors);
  if (isCompound(type)) {
    const [form, inner] = type;
    if (form === "nil or" && value === null) return null;
    if (form === "nil or" || form === "perhaps") return read(inner, value, tensors);
    if (form === "array of") {
      if (!Array.isArray(value)) throw malformed("expected an array");
      return value.map((item) => read(inner, item, tensors));
    }
    return Object.fromEntries(Object.entries(table(value)).map(([key, item]) => [key, read(inner, item, tensors)]));
  }
  const found = table(value);
  const unknown = Object.keys(found).find((name) => !Object.hasOwn(type, name));
  if (unknown !== undefined) throw malformed(`unknown field '${unknown}'`);
  const given = Object.entries(type).filter(([name, inner]) => name in found || !isOptional(inner));
  return Object.fromEntries(given.map(([name, inner]) => [name, read(inner, found[name], tensors)]));
}

function readWord(type: keyof Words, value: unknown, tensors: Buffer): unknown {
  if (type in LEAST && (typeof value === "bigint" || Number.isInteger(value))) {
    const number = BigInt(value as bigint | number);
    if (number >= LEAST[type as keyof typeof LEAST] && number < INT64) return number;
  }
  if (type in TEXTS && typeof value === "string" && TEXTS[type as keyof typeof TEXTS].test(value)) return value;
  if (type === "float" && (typeof value === "number" || typeof value === "bigint")) return Number(value);
  if (type === "ignored" && value !== undefined) return null;
  if (type === "bool" && typeof value === "boolean") return value;
  if (type === "bytes" && value instanceof Uint8Array) return value;
  if (type === "tensor" && value instanceof ExtData && value.type === 1) return readTensor(value, tensors);
  throw malformed(`expected a value of type ${type}`);
}

/** Read a float32 or float64 tensor. Re-encoding with `Writer` detects a wrong offset. */
function readTensor(extension: ExtData, tensors: Buffer): Tensor {
  const head = Buffer.from(extension.data as Uint8Array);
  const numbers = Array.from({ length: head.readUInt8(1) + 1 }, (_, place) => Number(head.readBigUInt64LE(2 + 8 * place)));
  const shape = numbers.slice(0, -1);
  const start = numbers[shape.length] ?? 0;
  const width = { 1: 4, 2: 8 }[head.readUInt8(0)];
  if (width === undefined) throw malformed("unsupported tensor dtype: expected float32 or float64");
  const end = start + width * shape.reduce((product, side) => product * side, 1);
  if (end > tensors.length) throw malformed("tensor extends past the end of its frame");
  const bytes = new Uint8Array(tensors.subarray(start, end)).buffer;
  return { shape, values: width === 4 ? new Float32Array(bytes) : new Float64Array(bytes) };
}

function table(value: unknown): Record<string, unknown> {
  if (typeof value !== "object" || value === null || Object.getPrototypeOf(value) !== Object.prototype) {
    throw malformed("expected a map");
  }
  return value as Record<string, unknown>;
}

const isCompound = (type: Type): type is readonly ["array of" | "map of" | "nil or" | "perhaps", Type] => Array.isArray(type);
const isOptional = (type: Type) => isCompound(type) && type[0] === "perhaps";

/** A segment of a body. A float with an integral value may also be encoded as an integer. */
interface Piece {
  bytes: Uint8Array;
  integer?: Uint8Array;
  /** Whether it stands for the rest of a received body, whatever that holds. */
  isIgnored?: boolean;
}

class Writer {
  readonly body: Piece[] = [];
  readonly tensors: Uint8Array[] = [];
  private end = 0;

  write(type: Type, value: unknown): void {
    if (typeof type === "string") {
      this.body.push(this.word(type, value));
    } else if (!isCompound(type)) {
      const fields = Object.entries(type).filter(([name]) => (value as Record<string, unknown>)[name] !== undefined);
      this.head(0x80, 0xde, fields.length);
      for (const [name, inner] of fields) this.entry(name, inner, (value as Record<string, unknown>)[name]);
    } else if (type[0] === "array of") {
      this.head(0x90, 0xdc, (value as unknown[]).length);
      for (const item of value as unknown[]) this.write(type[1], item);
    } else if (type[0] === "map of") {
      const entries = Object.entries(value as Record<string, unknown>).sort(([a], [b]) => byBytes(a, b));
      this.head(0x80, 0xde, entries.length);
      for (const [name, item] of entries) this.entry(name, type[1], item);
    } else if (value === null) {
      this.body.push({ bytes: pack(null) });
    } else {
      this.write(type[1], value);
    }
  }

  /** Return whether a body equals what this writer produced. */
  wrote(body: Buffer): boolean {
    let place = 0;
    for (const { bytes, integer, isIgnored } of this.body) {
      if (isIgnored) return true;
      const starts = (form?: Uint8Array) => form !== undefined && body.subarray(place, place + form.length).equals(form);
      if (starts(bytes)) place += bytes.length;
      else if (integer !== undefined && starts(integer)) place += integer.length;
      else return false;
    }
    return place === body.length;
  }

  private entry(name: string, type: Type, value: unknown): void {
    this.body.push({ bytes: pack(name) });
    this.write(type, value);
  }

  /** Write a map or array header: the length is in the first byte, or in the 2 or 4 bytes after it. */
  private head(short: number, long: number, length: number): void {
    const size = length < 16 ? 0 : length < 1 << 16 ? 2 : 4;
    const bytes = Buffer.alloc(1 + size, size === 0 ? short | length : size === 2 ? long : long + 1);
    if (size > 0) bytes.writeUIntBE(length, 1, size);
    this.body.push({ bytes });
  }

  private word(type: keyof Words, value: unknown): Piece {
    if (type === "tensor") return { bytes: this.tensor(value as Tensor) };
    if (type === "ignored") return { bytes: pack(null), isIgnored: true };
    if (typeof value === "bigint") return { bytes: packInteger(value) };
    if (type !== "float") return { bytes: pack(value) };
    const number = value as number;
    const bytes = pack(number, { forceIntegerToFloat: true });
    return Number.isInteger(number) ? { bytes, integer: packInteger(BigInt(number)) } : { bytes };
  }

  private tensor({ shape, values }: Tensor): Uint8Array {
    const head = Buffer.from([values instanceof Float32Array ? 1 : 2, shape.length, ...new Array(8 * shape.length + 8).fill(0)]);
    [...shape, this.end].forEach((number, place) => head.writeBigUInt64LE(BigInt(number), 2 + 8 * place));
    const bytes = Buffer.alloc(padded(values.byteLength));
    bytes.set(new Uint8Array(values.buffer, values.byteOffset, values.byteLength));
    this.tensors.push(bytes);
    this.end += bytes.length;
    return pack(new ExtData(1, head));
  }
}

/** The library encodes every `bigint` in 8 bytes, but a `number` in its shortest form. */
function packInteger(value: bigint): Uint8Array {
  return value >= -(1n << 31n) && value < 1n << 32n ? pack(Number(value)) : pack(value, { useBigInt64: true });
}
