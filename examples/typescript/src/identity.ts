/** The node's identity: its invitation, keys and certificate, and the pinned keys of its peers. */

import { type KeyObject, X509Certificate, createHash, createPrivateKey, createPublicKey, generateKeyPairSync, sign } from "node:crypto";
import { existsSync, mkdirSync, readFileSync, renameSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { decode as unpack } from "@msgpack/msgpack";
import { HansaError } from "./errors.js";
import { type PrivateKeys, type PublicKeys, privateKey, publicKeys } from "./sealing.js";

const SEALING_KEYS = "2.25.312317967701856387344952328474409365179.1";
const PROOF = "2.25.312317967701856387344952328474409365179.2";

/** TLS client credentials, all in PEM. */
export interface Credentials {
  authority: string;
  certificate: string;
  key: string;
}

export interface Invitation extends Credentials {
  addresses: string[];
  federation: string;
  name: string;
}

/** The content of a node's home, which only its owner may read. */
export interface Identity extends Invitation {
  sign: string;
  agree: string;
  /** Each peer's sealing keys, pinned on first use. */
  pins: Record<string, string>;
}

/** Read an invitation; specs/wire-protocol.md, "Invitations". */
export function readInvitation(token: string): Invitation {
  const bytes = Buffer.from(token.replace(/\s/g, "").replace(/^hansa1-/, ""), "base64url");
  const content = bytes.subarray(0, -8);
  const sum = createHash("sha256").update("hansa invitation v1").update(content).digest();
  if (bytes.length < 9 || !sum.subarray(0, 8).equals(bytes.subarray(-8))) {
    throw new HansaError("IdentityError", "invalid or truncated invitation; copy it again");
  }
  const [addresses, authority, scalar, der] = unpack(content) as [string[], Uint8Array, Uint8Array, Uint8Array];
  const certificate = new X509Certificate(der);
  const [, federation, kind, name] = /^URI:hansa:\/\/([^/]+)\/invited\/([^/]+)\/([^/,]+)$/.exec(certificate.subjectAltName ?? "") ?? [];
  if (kind !== "node" || !federation || !name) {
    throw new HansaError("IdentityError", "that invitation is not for a node; ask for one with: hansa invite NAME");
  }
  const key = pem(createPrivateKey({ key: scalar, format: "raw-private", asymmetricKeyType: "ec", namedCurve: "P-256" }));
  return { addresses, federation, name, authority: new X509Certificate(authority).toString(), certificate: certificate.toString(), key };
}

/** Return a new identity with fresh keys. It uses the invitation's certificate until the hub issues its own. */
export function newIdentity(invitation: Invitation): Identity {
  const seed = (one: KeyObject) => one.export({ format: "raw-private" }).toString("hex");
  return {
    ...invitation,
    key: pem(generateKeyPairSync("ec", { namedCurve: "P-256" }).privateKey),
    sign: seed(generateKeyPairSync("ed25519").privateKey),
    agree: seed(generateKeyPairSync("x25519").privateKey),
    pins: {},
  };
}

export function save(home: string, identity: Identity): void {
  mkdirSync(home, { recursive: true, mode: 0o700 });
  const path = join(home, "identity.json");
  writeFileSync(`${path}.new`, JSON.stringify(identity, undefined, 2), { mode: 0o600, flush: true });
  renameSync(`${path}.new`, path);
}

export function load(home: string): Identity | undefined {
  const path = join(home, "identity.json");
  return existsSync(path) ? (JSON.parse(readFileSync(path, "utf8")) as Identity) : undefined;
}

export function sealingKeys(identity: Identity): PrivateKeys {
  return {
    sign: privateKey("ed25519", Buffer.from(identity.sign, "hex")),
    agree: privateKey("x25519", Buffer.from(identity.agree, "hex")),
  };
}

/** Return the sealing keys in a peer's certificate, and pin them on first use. */
export function meet(home: string, identity: Identity, name: string, certificate: string): PublicKeys {
  const found = new X509Certificate(certificate);
  const uri = `URI:hansa://${identity.federation}/${name === "hub" ? "hub" : "node"}/${name}`;
  const issued = found.verify(new X509Certificate(identity.authority).publicKey);
  const now = Date.now();
  const dated = Date.parse(found.validFrom) <= now && now < Date.parse(found.validTo);
  if (!issued || !dated || found.subjectAltName?.split(", ")[0] !== uri) {
    throw new HansaError("IdentityError", `the certificate presented for '${name}' is not issued to it, or is not currently valid`);
  }
  // The CA builds every certificate itself, so the extension's OID occurs only once.
  const start = found.raw.indexOf(Buffer.concat([oid(SEALING_KEYS), Buffer.from([0x04, 64])]));
  if (start < 0) throw new HansaError("IdentityError", `the certificate of '${name}' has no sealing keys`);
  const place = start + oid(SEALING_KEYS).length + 2;
  const keys = found.raw.subarray(place, place + 64);
  const pinned = identity.pins[name];
  if (pinned !== undefined && pinned !== keys.toString("hex")) {
    throw new HansaError("IdentityError", `the sealing keys of '${name}' differ from the pinned ones; ask its operator why`);
  }
  if (pinned === undefined) {
    identity.pins[name] = keys.toString("hex");
    save(home, identity);
  }
  return { sign: keys.subarray(0, 32), agree: keys.subarray(32) };
}

const pem = (key: KeyObject) => key.export({ type: "pkcs8", format: "pem" }).toString();

/** Return the PKCS #10 request of specs/wire-protocol.md, "Enrolment", in DER. */
export function requestOf(identity: Identity): Buffer {
  const { name, key } = identity;
  const sealing = sealingKeys(identity);
  const spki = createPublicKey(key).export({ type: "spki", format: "der" });
  const keys = publicKeys(sealing);
  const parts = [Buffer.from("hansa enrolment v1\0"), spki, keys.sign, keys.agree, Buffer.from(name)];
  const proof = Buffer.concat([keys.sign, keys.agree, sign(null, Buffer.concat(parts), sealing.sign)]);
  const [SEQUENCE, SET, OCTETS, UTF8, BITS, ATTRIBUTES] = [0x30, 0x31, 0x04, 0x0c, 0x03, 0xa0];
  const subject = der(SEQUENCE, der(SET, der(SEQUENCE, oid("2.5.4.3"), der(UTF8, Buffer.from(name)))));
  const extensions = der(SEQUENCE, der(SEQUENCE, oid(PROOF), der(OCTETS, proof)));
  const asked = der(ATTRIBUTES, der(SEQUENCE, oid("1.2.840.113549.1.9.14"), der(SET, extensions)));
  const content = der(SEQUENCE, Buffer.from("020100", "hex"), subject, spki, asked);
  const signature = Buffer.concat([Buffer.from([0]), sign("sha256", content, key)]);
  return der(SEQUENCE, content, der(SEQUENCE, oid("1.2.840.10045.4.3.2")), der(BITS, signature));
}

function der(tag: number, ...parts: Buffer[]): Buffer {
  const content = Buffer.concat(parts);
  const { length } = content;
  const size = length < 128 ? [length] : length < 256 ? [0x81, length] : [0x82, length >> 8, length & 255];
  return Buffer.concat([Buffer.from([tag, ...size]), content]);
}

/** Encode an object identifier in DER: base-128 arcs, with the first two combined. */
function oid(text: string): Buffer {
  const [first = 0n, second = 0n, ...others] = text.split(".").map(BigInt);
  const bytes = [40n * first + second, ...others].flatMap((number) => {
    const groups = [Number(number & 127n)];
    for (let rest = number >> 7n; rest > 0n; rest >>= 7n) groups.unshift(Number(rest & 127n) | 128);
    return groups;
  });
  return der(0x06, Buffer.from(bytes));
}
