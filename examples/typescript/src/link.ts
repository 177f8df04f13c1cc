/** The long-lived stream to the hub and its ordered channels (lanes); specs/wire-protocol.md, "The Link stream" and "Lanes".
 *
 * Lanes are kept in memory only. Each process therefore announces a new epoch, and the hub resets its sequence
 * numbers. A run in progress fails when the process exits.
 */

import { randomBytes } from "node:crypto";
import type { ClientDuplexStream } from "@grpc/grpc-js";
import { HansaError } from "./errors.js";
import { decode, encode } from "./frame.js";
import { errorOf, openLink } from "./hub.js";
import type { Identity } from "./identity.js";
import { log } from "./log.js";
import type { Fields } from "./messages.js";

const PROTOCOL = 8n;
const LONGEST_INLINE = 65_536;
const PIECE = 1_048_576;
const PACKETS = [
  "hansa.link.sending/1",
  "hansa.link.received/1",
  "hansa.link.batch/1",
  "hansa.link.refused/1",
  "hansa.link.probe/1",
  "hansa.link.farewell/1",
] as const;

type Sending = Fields<"hansa.link.sending/1">;
/** A message on a run's lane, or on the control lane, whose name is empty. */
export type Parcel = Pick<Sending, "run" | "sender" | "receiver" | "sealed" | "kind"> & { body: Buffer };

interface Lane {
  /** The last sequence number received from the hub. */
  received: bigint;
  /** The last sequence number assigned to an outgoing message. */
  sent: bigint;
  /** The messages that the hub has not acknowledged. */
  waiting: { seq: bigint; parcel: Parcel }[];
  /** The partially received body. */
  body?: { sending: Sending; parts: Buffer[]; size: number; refused: boolean };
}

export class Link {
  readonly epoch = randomBytes(16).toString("hex");
  private readonly instance = randomBytes(16).toString("hex");
  private readonly lanes = new Map<string, Lane>();
  /** The highest sequence number on any discarded lane; new lanes start above it. */
  private floor = 0n;
  private hub = "";
  private stream: ClientDuplexStream<Buffer, Buffer> | undefined;

  /** `take` handles a message, and throws a `HansaError` to reject it. `largest` is the maximum body size in bytes. */
  constructor(
    private readonly identity: Identity,
    private readonly take: (parcel: Parcel) => void,
    private readonly largest = 1 << 28,
  ) {}

  /** Reconnect until the hub rejects this node permanently. */
  async run(): Promise<never> {
    for (let wait = 0.1; ; wait = Math.min(10, 2 * wait)) {
      for (const address of this.identity.addresses) {
        const began = Date.now();
        const error = await this.serve(address);
        if (["IdentityError", "VersionMismatch", "StoreError"].includes(error.kind)) throw error;
        log(`no link to ${address}: ${error.message}`);
        if (Date.now() - began > 1000) wait = 0.1;
      }
      await new Promise((resolve) => setTimeout(resolve, 1000 * wait * (0.5 + Math.random())));
    }
  }

  /** Send a message, and keep it until the hub acknowledges it. */
  send(parcel: Parcel): void {
    const lane = this.lane(parcel.run);
    lane.sent += 1n;
    lane.waiting.push({ seq: lane.sent, parcel });
    if (this.stream) this.write(lane.sent, parcel);
  }

  /** Discard the lane of a finished run, with its queued messages. */
  forget(run: string): void {
    const sent = this.lanes.get(run)?.sent ?? 0n;
    if (sent > this.floor) this.floor = sent;
    this.lanes.delete(run);
  }

  private lane(run: string): Lane {
    const lane = this.lanes.get(run) ?? { received: 0n, sent: this.floor, waiting: [] };
    this.lanes.set(run, lane);
    return lane;
  }

  /** Serve one stream until it ends, and return the reason. */
  private serve(address: string): Promise<HansaError> {
    const stream = openLink(address, this.identity);
    return new Promise<HansaError>((resolve) => {
      const end = (error: HansaError) => {
        this.stream = undefined;
        stream.cancel();
        resolve(error);
      };
      stream.on("status", (status) => end(errorOf(status)));
      stream.on("error", () => undefined); // the status event reports the same error
      stream.on("data", (packet: Buffer) => {
        try {
          if (this.stream) this.read(packet);
          else this.begin(stream, packet);
        } catch (error) {
          end(error instanceof HansaError ? error : new HansaError("LinkError", String(error)));
        }
      });
      const lanes = [...this.lanes].map(([run, { received }]) => ({ run, received, partial: 0n, offset: 0n }));
      const { epoch, instance, hub: known } = this;
      const versions = { protocol: PROTOCOL, oldest: PROTOCOL, software: "typescript" };
      stream.write(encode("hansa.link.hello/1", { ...versions, instance, epoch, known, lanes }));
    });
  }

  /** Handle the hub's welcome packet, and retransmit what it has not received. */
  private begin(stream: ClientDuplexStream<Buffer, Buffer>, packet: Buffer): void {
    const { fields: welcome } = decode(packet, ["hansa.link.welcome/1"]);
    if (welcome.federation !== this.identity.federation) {
      throw new HansaError("IdentityError", `federation mismatch: the hub belongs to '${welcome.federation}'`);
    }
    if (this.hub !== "" && this.hub !== welcome.epoch) {
      throw new HansaError("StoreError", "the hub was restored from a backup; start this node again");
    }
    this.hub = welcome.epoch;
    this.stream = stream;
    for (const { run, received } of welcome.lanes) this.confirmed(run, received);
    for (const run of [...this.lanes.keys()].sort()) {
      const lane = this.lane(run);
      delete lane.body;
      for (const { seq, parcel } of lane.waiting) this.write(seq, parcel);
    }
    log("connected to the hub");
  }

  private write(seq: bigint, { body, ...parcel }: Parcel): void {
    const whole = body.length <= LONGEST_INLINE;
    const sending = { ...parcel, seq, size: BigInt(body.length), inline: whole ? body : null, offset: 0n };
    this.stream?.write(encode("hansa.link.sending/1", sending));
    for (let place = 0; !whole && place < body.length; place += PIECE) {
      const head = Buffer.alloc(32);
      head.write("HNSP", "latin1");
      [BigInt(`0x${parcel.run}`), seq, BigInt(place)].forEach((number, word) => head.writeBigUInt64LE(number, 8 + 8 * word));
      this.stream?.write(Buffer.concat([head, body.subarray(place, place + PIECE)]));
    }
  }

  private read(packet: Buffer): void {
    if (packet.toString("latin1", 0, 4) === "HNSP") return this.readPiece(packet);
    const { tag, fields } = decode(packet, PACKETS);
    switch (tag) {
      case "hansa.link.sending/1":
        return this.announced(fields);
      case "hansa.link.refused/1":
        log(`the hub rejected a message: ${fields.reason}`);
        return this.confirmed(fields.run, fields.seq);
      case "hansa.link.received/1":
        return this.confirmed(fields.run, fields.seq);
      case "hansa.link.batch/1":
        for (const { run, seq } of fields.received) this.confirmed(run, seq);
        for (const sending of fields.parcels) this.announced(sending);
        return undefined;
      case "hansa.link.probe/1":
        if (!fields.answer) this.stream?.write(encode(tag, { ...fields, answer: true }));
        return undefined;
      case "hansa.link.farewell/1":
        throw new HansaError("LinkError", fields.reason);
    }
  }

  private confirmed(run: string, received: bigint): void {
    const lane = this.lanes.get(run);
    if (lane) lane.waiting = lane.waiting.filter(({ seq }) => seq > received);
  }

  private announced(sending: Sending): void {
    if (sending.inline !== null) {
      if (BigInt(sending.inline.length) !== sending.size) throw new HansaError("MalformedMessage", "body size does not match its header");
      return this.arrived(sending, Buffer.from(sending.inline));
    }
    const refused = sending.size > BigInt(this.largest);
    this.lane(sending.run).body = { sending, parts: [], size: 0, refused };
    if (refused) this.refuse(sending, `a body of ${sending.size} bytes; at most ${this.largest} are taken`);
    return undefined;
  }

  private readPiece(packet: Buffer): void {
    const [run = 0n, seq, offset] = [8, 16, 24].map((place) => packet.readBigUInt64LE(place));
    const lane = this.lane(run.toString(16).padStart(16, "0"));
    const { body } = lane;
    if (body?.sending.seq !== seq || (!body.refused && offset !== BigInt(body.size))) {
      throw new HansaError("LinkError", "the hub sent an unexpected body chunk");
    }
    if (body.refused) return;
    body.parts.push(packet.subarray(32));
    body.size += packet.length - 32;
    if (BigInt(body.size) > body.sending.size) throw new HansaError("LinkError", "body exceeds its announced size");
    if (BigInt(body.size) < body.sending.size) return;
    delete lane.body;
    this.arrived(body.sending, Buffer.concat(body.parts));
  }

  /** Handle a complete message exactly once, and acknowledge or reject it. */
  private arrived(sending: Sending, body: Buffer): void {
    const { run, seq, sender, receiver, sealed, kind } = sending;
    const lane = this.lane(run);
    if (seq > lane.received) {
      try {
        this.take({ run, sender, receiver, sealed, kind, body });
      } catch (error) {
        return this.refuse(sending, (error as Error).message);
      }
      lane.received = seq;
    }
    this.stream?.write(encode("hansa.link.received/1", { run, seq }));
  }

  private refuse({ run, seq }: Sending, reason: string): void {
    log(`rejected a message: ${reason}`);
    this.lane(run).received = seq;
    this.stream?.write(encode("hansa.link.refused/1", { run, seq, reason: reason.slice(0, 1000) }));
  }
}
