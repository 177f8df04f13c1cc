/** End-to-end encrypted envelopes between nodes, which the hub cannot read; specs/envelope-format.md. */

import { isUtf8 } from "node:buffer";
import {
  type KeyObject,
  createCipheriv,
  createDecipheriv,
  createHash,
  createPrivateKey,
  createPublicKey,
  diffieHellman,
  generateKeyPairSync,
  hkdfSync,
  sign,
  timingSafeEqual,
  verify,
} from "node:crypto";

/** The public keys of a machine: Ed25519 and X25519, 32 bytes each. */
export interface PublicKeys {
  sign: Buffer;
  agree: Buffer;
}

export interface PrivateKeys {
  sign: KeyObject;
  agree: KeyObject;
}

/** The context that an envelope is bound to; both sides know it in advance. */
export interface Context {
  federation: string;
  run: string;
  senderHost: string;
  receiverHost: string;
  sender: string;
  receiver: string;
  tag: string;
  sequence: bigint;
}

/** A rejected envelope, with the failure's name from specs/envelope-format.md. */
export class SealError extends Error {
  constructor(readonly failure: string) {
    super(`an envelope is refused: ${failure}`);
  }
}

type KeyKind = "ed25519" | "x25519";

const TAG = 16;
const SIGNATURE = 64;

export function privateKey(kind: KeyKind, seed: Uint8Array): KeyObject {
  return createPrivateKey({ key: seed, format: "raw-private", asymmetricKeyType: kind });
}

function publicKey(kind: KeyKind, raw: Uint8Array): KeyObject {
  return createPublicKey({ key: raw, format: "raw-public", asymmetricKeyType: kind });
}

/** Return the raw 32-byte public key of an Ed25519 or X25519 key. */
export function raw(key: KeyObject): Buffer {
  return createPublicKey(key).export({ format: "raw-public" });
}

export function publicKeys(own: PrivateKeys): PublicKeys {
  return { sign: raw(own.sign), agree: raw(own.agree) };
}

/** Seal a message. Only the golden vector tests set the ephemeral key and the segment size, 2^power. */
export function seal(
  plaintext: Uint8Array,
  context: Context,
  mine: PrivateKeys,
  theirs: PublicKeys,
  ephemeral: KeyObject = generateKeyPairSync("x25519").privateKey,
  power = 20,
): Buffer {
  const own = publicKeys(mine);
  const names = Buffer.concat(namesOf(context).flatMap((name) => [Buffer.from([name.length]), name]));
  const head = Buffer.alloc(24);
  head.write("HNSE\x01", "latin1");
  head.writeUInt8(power, 5);
  head.writeUInt16LE(120 + names.length, 6);
  head.writeBigUInt64LE(context.sequence, 8);
  head.writeBigUInt64LE(BigInt(plaintext.length), 16);
  const header = Buffer.concat([head, raw(ephemeral), idOf(own), idOf(theirs), names]);
  const transcript = transcriptOf(header, own, theirs);
  const { key, commitment } = derive(ephemeral, theirs.agree, transcript);
  const segments = split(plaintext, 1 << power).map((part, place, all) => {
    const cipher = createCipheriv("chacha20-poly1305", key, nonce(place, all.length), { authTagLength: TAG });
    cipher.setAAD(transcript, { plaintextLength: part.length });
    return Buffer.concat([cipher.update(part), cipher.final(), cipher.getAuthTag()]);
  });
  const signature = sign(null, signed(transcript, commitment, segments), mine.sign);
  return Buffer.concat([header, commitment, ...segments, signature]);
}

/** Open an envelope that must be bound to `expected`. The checks run in the order that specs/envelope-format.md specifies. */
export function open(
  data: Buffer,
  expected: Context,
  mine: PrivateKeys,
  theirs: PublicKeys,
  limit = 2 ** 33,
): Buffer {
  const own = publicKeys(mine);
  need(data.length > 0 && data.toString("latin1", 0, 4) === "HNSE".slice(0, data.length), "format");
  need(data.length < 5 || data.readUInt8(4) === 1, "version");
  need(data.length >= 120, "format");
  const power = data.readUInt8(5);
  const end = data.readUInt16LE(6);
  const sequence = data.readBigUInt64LE(8);
  const names = namesIn(data.subarray(120, end));
  need(end <= data.length && power >= 10 && power <= 20 && sequence > 0n && names.length === 7, "format");
  const length = Number(data.readBigUInt64LE(16));
  need(length <= limit, "limit");
  const size = 1 << power;
  const count = Math.max(1, Math.ceil(length / size));
  need(data.length === end + 32 + length + TAG * count + SIGNATURE, "size");
  need(
    namesOf(expected).every((name, place) => names[place]?.equals(name)),
    "context",
  );
  need(sequence >= expected.sequence, "replay");
  need(sequence === expected.sequence, "order");
  need(data.subarray(56, 120).equals(Buffer.concat([idOf(theirs), idOf(own)])), "keys");

  const header = data.subarray(0, end);
  const commitment = data.subarray(end, end + 32);
  const segments = split(data.subarray(end + 32, -SIGNATURE), size + TAG);
  const transcript = transcriptOf(header, theirs, own);
  const statement = signed(transcript, commitment, segments);
  need(verify(null, statement, publicKey("ed25519", theirs.sign), data.subarray(-SIGNATURE)), "signature");
  const derived = derive(mine.agree, data.subarray(24, 56), transcript);
  need(timingSafeEqual(derived.commitment, commitment), "content");
  const parts = segments.map((segment, place) => {
    const cipher = createDecipheriv("chacha20-poly1305", derived.key, nonce(place, count), { authTagLength: TAG });
    cipher.setAAD(transcript, { plaintextLength: segment.length - TAG });
    cipher.setAuthTag(segment.subarray(-TAG));
    try {
      return Buffer.concat([cipher.update(segment.subarray(0, -TAG)), cipher.final()]);
    } catch {
      throw new SealError("content");
    }
  });
  return Buffer.concat(parts);
}

function need(holds: boolean, failure: string): void {
  if (!holds) throw new SealError(failure);
}

const sha256 = (...parts: Uint8Array[]) => createHash("sha256").update(Buffer.concat(parts)).digest();
const ascii = (text: string) => Buffer.from(text, "latin1");
const idOf = (keys: PublicKeys) => sha256(ascii("hansa.seal/1 keys\0"), keys.sign, keys.agree);

const namesOf = (context: Context) =>
  [
    context.federation,
    context.run,
    context.senderHost,
    context.receiverHost,
    context.sender,
    context.receiver,
    context.tag,
  ].map((name) => Buffer.from(name));

/** Parse the names at the end of a header; return none if they do not fill it exactly or are not UTF-8. */
function namesIn(bytes: Buffer): Buffer[] {
  const names = [];
  let place = 0;
  while (place < bytes.length) {
    const end = place + 1 + bytes.readUInt8(place);
    const name = bytes.subarray(place + 1, end);
    if (name.length === 0 || end > bytes.length || !isUtf8(name)) return [];
    names.push(name);
    place = end;
  }
  return names;
}

const transcriptOf = (header: Buffer, sender: PublicKeys, receiver: PublicKeys) =>
  sha256(ascii("hansa.seal/1 transcript\0"), header, sender.sign, sender.agree, receiver.sign, receiver.agree);

const signed = (transcript: Buffer, commitment: Buffer, segments: Buffer[]) =>
  Buffer.concat([ascii("hansa.seal/1 signature\0"), transcript, commitment, sha256(...segments.map((one) => sha256(one)))]);

function derive(own: KeyObject, other: Buffer, transcript: Buffer): { key: Buffer; commitment: Buffer } {
  let shared: Buffer;
  try {
    shared = diffieHellman({ privateKey: own, publicKey: publicKey("x25519", other) });
  } catch {
    throw new SealError("low-order"); // OpenSSL rejects an all-zero shared secret
  }
  const bytes = Buffer.from(hkdfSync("sha256", shared, "hansa.seal/1 key", transcript, 64));
  return { key: bytes.subarray(0, 32), commitment: bytes.subarray(32) };
}

function nonce(place: number, count: number): Buffer {
  const bytes = Buffer.alloc(12);
  bytes.writeBigUInt64LE(BigInt(place));
  bytes.writeUInt32LE(place === count - 1 ? 1 : 0, 8);
  return bytes;
}

/** Split bytes into equal segments. The last may be shorter, and empty input gives one empty segment. */
function split(bytes: Uint8Array, size: number): Buffer[] {
  const whole = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
  const count = Math.max(1, Math.ceil(whole.length / size));
  return Array.from({ length: count }, (_, place) => whole.subarray(place * size, (place + 1) * size));
}
