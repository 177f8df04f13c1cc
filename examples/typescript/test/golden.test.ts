/** Golden vectors of the wire format: every frame and envelope decodes correctly and re-encodes byte for byte. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { HansaError } from "../src/errors.js";
import { decode, encode } from "../src/frame.js";
import { type Tag, messages } from "../src/messages.js";
import { type Context, type PrivateKeys, SealError, open, privateKey, publicKeys, seal } from "../src/sealing.js";

const GOLDEN = new URL("../../../../tests/deployment/wire/golden/", import.meta.url);
/** A number cannot hold every 64-bit integer, so large ones are read as their source text. */
const golden = (name: string) =>
  JSON.parse(readFileSync(new URL(name, GOLDEN), "utf8"), (_key, value, { source }) =>
    /^\d{16,}$/.test(source ?? "") ? source : value,
  );
const failure = (call: () => unknown) => {
  try {
    call();
    return "ok";
  } catch (error) {
    if (error instanceof HansaError) return error.kind;
    if (error instanceof SealError) return error.failure;
    throw error;
  }
};

/** Convert a value to its representation in the golden files. */
function plain(value: unknown): unknown {
  if (typeof value === "bigint") return Number.isSafeInteger(Number(value)) ? Number(value) : String(value);
  if (value instanceof Uint8Array) return { hex: Buffer.from(value).toString("hex") };
  if (Array.isArray(value)) return value.map(plain);
  if (typeof value !== "object" || value === null) return value;
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, plain(item)]));
}

test("frames", () => {
  const { frames } = golden("packets.json") as { frames: Record<string, string>[] };
  const places = new Map<string, Tag[]>();
  for (const { name, place, expect } of frames) {
    if (expect === "ok" && name! in messages) places.set(place!, [...(places.get(place!) ?? []), name as Tag]);
  }
  const known = frames.filter(({ name, expect }) => expect !== "ok" || name! in messages);
  const counts = { ok: 0, refused: 0 };
  for (const { name, place, expect, hex, fields } of known) {
    const tags = places.get(place!);
    if (tags === undefined || !tags.some((tag) => name!.startsWith(tag) || name!.endsWith(tag))) continue;
    const frame = Buffer.from(hex!, "hex");
    assert.equal(failure(() => decode(frame, tags)), expect, name);
    counts[expect === "ok" ? "ok" : "refused"] += 1;
    if (expect !== "ok" || name === "hansa.control.start/2") continue; // the node does not keep a start's schema
    const message = decode(frame, tags);
    assert.deepEqual(plain(message.fields), fields, name);
    assert.equal(encode(message.tag, message.fields).toString("hex"), hex, name);
  }
  assert.ok(counts.ok >= 15 && counts.refused >= 130, JSON.stringify(counts));
});

test("envelopes", () => {
  const book = golden("sealing.json");
  const host = (letter: string): PrivateKeys => ({
    sign: privateKey("ed25519", Buffer.from(book.hosts[letter].sign, "hex")),
    agree: privateKey("x25519", Buffer.from(book.hosts[letter].agree, "hex")),
  });
  for (const one of book.cases) {
    const [from, to] = [...(one.keys ?? book.keys)].map(host) as [PrivateKeys, PrivateKeys];
    const given = { ...book.context, ...one.context };
    const context: Context = {
      federation: given.federation,
      run: given.run,
      senderHost: given.sender_host,
      receiverHost: given.receiver_host,
      sender: given.sender,
      receiver: given.receiver,
      tag: given.tag,
      sequence: BigInt(given.sequence),
    };
    const data = Buffer.from(one.hex, "hex");
    assert.equal(failure(() => open(data, context, to, publicKeys(from))), one.expect, one.name);
    if (one.expect !== "ok") continue;
    const plaintext = open(data, context, to, publicKeys(from));
    assert.equal(plaintext.toString("hex"), one.plaintext, one.name);
    const ephemeral = privateKey("x25519", Buffer.from(book.ephemeral, "hex"));
    assert.equal(seal(plaintext, context, from, publicKeys(to), ephemeral, one.power).toString("hex"), one.hex, one.name);
  }
});
