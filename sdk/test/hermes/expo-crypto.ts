/** A stand-in for the native module. Its random bytes are not secret, which these tests do not need. */

import { sha256 } from "@noble/hashes/sha2.js";

export const CryptoDigestAlgorithm = { SHA256: "SHA-256" };

export function digest(_: string, data: Uint8Array): Promise<ArrayBuffer> {
  return Promise.resolve(sha256(data).buffer);
}

/** The SDK calls this only to wait for a later task, and ignores the digest. */
export function digestStringAsync(): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, 0));
}

export function getRandomValues(view: Uint8Array): Uint8Array {
  view.set(view.map(() => 256 * Math.random()));
  return view;
}
