/** The primitives of phones, which have no WebCrypto: randomness and SHA-256 from the system, and the rest from noble. */

import { ctr, gcm } from "@noble/ciphers/aes.js";
import { ed25519, x25519 } from "@noble/curves/ed25519.js";
import { expand, extract } from "@noble/hashes/hkdf.js";
import { hmac } from "@noble/hashes/hmac.js";
import { sha256 } from "@noble/hashes/sha2.js";
import { CryptoDigestAlgorithm, digest, getRandomValues } from "expo-crypto";

import { type Bytes, concatenate, fromText } from "../bytes.js";
import { advanceCounter, type Cryptography } from "../cryptography.js";

// The identifiers of DHKEM(X25519, HKDF-SHA256), and of its suite with HKDF-SHA256 and AES-128-GCM.
const KEM = "KEM\x00\x20";
const SUITE = "HPKE\x00\x20\x00\x01\x00\x01";
const EMPTY = new Uint8Array();

export const nativeCryptography: Cryptography = {
  randomBytes(length) {
    // Expo's getRandomBytes would not do, because it falls back to Math.random under a remote debugger.
    return getRandomValues(new Uint8Array(length));
  },

  async sha256(message) {
    return new Uint8Array(await digest(CryptoDigestAlgorithm.SHA256, message));
  },

  async hmacSha256(key, message, pacer) {
    const state = hmac.create(sha256, key);
    await pacer.forRanges(message.length, (start, stop) => {
      state.update(message.subarray(start, stop));
    });
    return state.digest();
  },

  async aesCtr(key, counter, length, pacer) {
    const keystream = new Uint8Array(length);
    await pacer.forRanges(length, (start, stop) => {
      const cipher = ctr(key, advanceCounter(counter, start / 16));
      keystream.set(cipher.encrypt(new Uint8Array(stop - start)), start);
    });
    return keystream;
  },

  verifyEd25519(publicKey, signature, message) {
    return Promise.resolve(signature.length === 64 && ed25519.verify(signature, message, publicKey, { zip215: false }));
  },

  /** Sections 4.1 and 5.1 of RFC 9180, for a single message. */
  seal(publicKey, info, plaintext) {
    const ephemeralKey = nativeCryptography.randomBytes(32);
    const encapsulated = x25519.getPublicKey(ephemeralKey);
    const agreed = extractLabeled(KEM, EMPTY, "eae_prk", x25519.getSharedSecret(ephemeralKey, publicKey));
    const sharedSecret = expandLabeled(KEM, agreed, "shared_secret", concatenate([encapsulated, publicKey]), 32);

    const context = concatenate([
      Uint8Array.of(0), // the base mode
      extractLabeled(SUITE, EMPTY, "psk_id_hash", EMPTY),
      extractLabeled(SUITE, EMPTY, "info_hash", info),
    ]);
    const secret = extractLabeled(SUITE, sharedSecret, "secret", EMPTY);
    const key = expandLabeled(SUITE, secret, "key", context, 16);
    const nonce = expandLabeled(SUITE, secret, "base_nonce", context, 12);

    return Promise.resolve(concatenate([encapsulated, gcm(key, nonce).encrypt(plaintext)]));
  },
};

function extractLabeled(suite: string, salt: Bytes, label: string, material: Uint8Array): Bytes {
  return extract(sha256, concatenate([fromText(`HPKE-v1${suite}${label}`), material]), salt);
}

function expandLabeled(suite: string, key: Bytes, label: string, info: Bytes, length: number): Bytes {
  const labeledInfo = concatenate([Uint8Array.of(0, length), fromText(`HPKE-v1${suite}${label}`), info]);
  return expand(sha256, key, labeledInfo, length);
}
