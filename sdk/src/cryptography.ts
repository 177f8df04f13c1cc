/** The cryptographic primitives that the SDK needs from its platform. */

import type { Bytes } from "./bytes.js";
import type { Pacer } from "./pacing.js";

/** A platform that computes a primitive on the JavaScript thread must pause with the given pacer. */
export interface Cryptography {
  /** Return secret random bytes from the operating system. */
  randomBytes(length: number): Bytes;
  sha256(message: Bytes): Promise<Bytes>;
  hmacSha256(key: Bytes, message: Bytes, pacer: Pacer): Promise<Bytes>;

  /**
   * Return `length` bytes of the keystream of AES-128 or AES-256 in counter mode, in a buffer of their own.
   * `counter` is the first block, whose last 64 bits count up as a big-endian number.
   */
  aesCtr(key: Bytes, counter: Bytes, length: number, pacer: Pacer): Promise<Bytes>;

  verifyEd25519(publicKey: Bytes, signature: Bytes, message: Bytes): Promise<boolean>;

  /**
   * Encrypt with HPKE in base mode (RFC 9180), with X25519, HKDF-SHA256 and AES-128-GCM, and no associated data.
   * Return the encapsulated key, followed by the ciphertext.
   */
  seal(publicKey: Bytes, info: Bytes, plaintext: Bytes): Promise<Bytes>;
}

/** The platform's primitives. They have no state and a program has one platform, so all of its devices share them. */
export let cryptography: Cryptography;

/** Set the primitives. A device does so when it is constructed, and a test of a single module must do it itself. */
export function useCryptography(primitives: Cryptography): void {
  cryptography = primitives;
}

/** Return the counter block of AES-CTR that comes `blocks` after the given one. */
export function advanceCounter(counter: Bytes, blocks: number): Bytes {
  const advanced = counter.slice();
  for (let index = 15, carry = blocks; index >= 8; index--) {
    const sum = advanced[index] + carry;
    advanced[index] = sum % 256;
    carry = Math.floor(sum / 256);
  }
  return advanced;
}

export function randomBytes(length: number): Bytes {
  return cryptography.randomBytes(length);
}

export function sha256(bytes: Bytes): Promise<Bytes> {
  return cryptography.sha256(bytes);
}
