/** The primitives of browsers and of Node.js, from WebCrypto. */

import { Aes128Gcm, CipherSuite, DhkemX25519HkdfSha256, HkdfSha256 } from "@hpke/core";

import { concatenate } from "./bytes.js";
import type { Cryptography } from "./cryptography.js";
import { HansaError } from "./errors.js";

export const webCryptography: Cryptography = {
  randomBytes(length) {
    return crypto.getRandomValues(new Uint8Array(length));
  },

  async sha256(message) {
    return new Uint8Array(await crypto.subtle.digest("SHA-256", message));
  },

  async hmacSha256(key, message) {
    const imported = await crypto.subtle.importKey("raw", key, { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
    return new Uint8Array(await crypto.subtle.sign("HMAC", imported, message));
  },

  async aesCtr(key, counter, length) {
    const imported = await crypto.subtle.importKey("raw", key, "AES-CTR", false, ["encrypt"]);
    const algorithm = { name: "AES-CTR", counter, length: 64 };
    return new Uint8Array(await crypto.subtle.encrypt(algorithm, imported, new Uint8Array(length)));
  },

  async verifyEd25519(publicKey, signature, message) {
    const imported = await crypto.subtle
      .importKey("raw", publicKey, "Ed25519", false, ["verify"])
      .catch(explainMissingEd25519);
    return crypto.subtle.verify("Ed25519", imported, signature, message);
  },

  async seal(publicKey, info, plaintext) {
    const suite = new CipherSuite({ kem: new DhkemX25519HkdfSha256(), kdf: new HkdfSha256(), aead: new Aes128Gcm() });
    const recipientPublicKey = await suite.kem.deserializePublicKey(publicKey);
    const sealed = await suite.seal({ recipientPublicKey, info }, plaintext);
    return concatenate([new Uint8Array(sealed.enc), new Uint8Array(sealed.ct)]);
  },
};

function explainMissingEd25519(cause: unknown): never {
  if (!(cause instanceof Error) || cause.name !== "NotSupportedError") {
    throw cause;
  }

  const remedy = "it needs Chrome 137, Firefox 130, Safari 17 or later";
  const message = `this browser lacks Ed25519 in WebCrypto, so it cannot verify tasks and models; ${remedy}`;
  throw new HansaError("unsupported_browser", message, { cause });
}
