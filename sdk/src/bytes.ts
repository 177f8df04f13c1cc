/** Conversions of byte strings. */

export type Bytes = Uint8Array<ArrayBuffer>;

export function fromText(text: string): Bytes {
  return new TextEncoder().encode(text);
}

export function toText(bytes: Bytes): string {
  return new TextDecoder().decode(bytes);
}

export function fromBase64(text: string): Bytes {
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

export function fromHex(text: string): Bytes {
  return Uint8Array.from(text.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

export function toHex(bytes: Bytes): string {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Read little-endian float32. Typed arrays use the machine's byte order, and WebAssembly hosts are little-endian. */
export function toFloats(bytes: Bytes): Float32Array {
  return new Float32Array(new Uint8Array(bytes).buffer);
}

export function concatenate(parts: readonly Uint8Array[]): Bytes {
  const length = parts.reduce((total, part) => total + part.length, 0);
  const joined = new Uint8Array(length);

  let offset = 0;
  for (const part of parts) {
    joined.set(part, offset);
    offset += part.length;
  }
  return joined;
}
