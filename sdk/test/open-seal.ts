import assert from "node:assert/strict";

import { Aes128Gcm, CipherSuite, DhkemX25519HkdfSha256, HkdfSha256 } from "@hpke/core";

import { fromHex, toHex } from "../src/bytes.js";
import type { Seal } from "./golden-vectors.js";

/** Assert that a seal opens to its seed, as it must at the helper. */
export async function checkSeal({ privateKey, info, sealed, seed }: Seal): Promise<void> {
  const suite = new CipherSuite({ kem: new DhkemX25519HkdfSha256(), kdf: new HkdfSha256(), aead: new Aes128Gcm() });
  const recipientKey = await suite.kem.deserializePrivateKey(fromHex(privateKey));

  const bytes = fromHex(sealed);
  const opened = await suite.open({ recipientKey, enc: bytes.slice(0, 32), info: fromHex(info) }, bytes.slice(32));
  assert.equal(toHex(new Uint8Array(opened)), seed);
}
