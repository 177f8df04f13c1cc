/** The node: it checks offers and trains in the runs that it accepts; specs/wire-protocol.md, "Runs". */

import { HansaError } from "./errors.js";
import { decode, encode } from "./frame.js";
import { type Identity, meet, sealingKeys } from "./identity.js";
import { Link, type Parcel } from "./link.js";
import { log } from "./log.js";
import type { Fields, Tag } from "./messages.js";
import { type Plan, digestOf, planOf } from "./plan.js";
import { type Context, type PublicKeys, open, seal } from "./sealing.js";
import { train } from "./softmax.js";
import { type Table, shapeOf } from "./table.js";
import { UpdateLog } from "./updates.js";

const HUB = "hub";
const SERVER = "server";
const NO_CODE = new Uint8Array();
const FROM_HUB = [
  "hansa.control.offer/2",
  "hansa.control.start/2",
  "hansa.control.standby/1",
  "hansa.control.pause-clocks/1",
  "hansa.control.pause-state/1",
  "hansa.control.end/1",
  "hansa.control.recall/1",
] as const;

type Offer = Fields<"hansa.control.offer/2">;
type Start = Fields<"hansa.control.start/2">;

/** The owner's policy: the data, the name that runs request it by, and the allowed submitter. */
export interface Terms {
  table: Table;
  data: string;
  submitter: string;
}

interface Run {
  offer: Offer;
  plan: Plan;
  /** The server's machine. Its keys are undefined if that is the hub. */
  host: string;
  keys: PublicKeys | undefined;
  epoch?: string | undefined;
  begun: boolean;
  sent: bigint;
  opened: bigint;
  updates: UpdateLog;
}

export class Node {
  readonly link: Link;
  private readonly runs = new Map<string, Run>();

  constructor(
    private readonly home: string,
    private readonly identity: Identity,
    private readonly terms: Terms,
  ) {
    this.link = new Link(identity, (parcel) => (parcel.run === "" ? this.control(parcel.body) : this.receive(parcel)));
  }

  private control(body: Buffer): void {
    const { tag, fields } = decode(body, FROM_HUB);
    switch (tag) {
      case "hansa.control.offer/2":
        return this.answer(fields);
      case "hansa.control.start/2":
        return this.start(fields);
      case "hansa.control.standby/1":
        return this.standBy(fields);
      case "hansa.control.pause-clocks/1":
      case "hansa.control.pause-state/1":
        return undefined; // this node has no timeouts and no workers to pause
      case "hansa.control.end/1":
        return this.end(fields);
      case "hansa.control.recall/1":
        for (const [name, run] of this.runs) if (fields.names.includes(run.host)) this.runs.delete(name);
    }
  }

  private answer(offer: Offer): void {
    const { run } = offer;
    need(!this.runs.has(run), "the run is in progress on this node; it must end before it is offered again");
    let reason = "";
    try {
      this.runs.set(run, this.accepted(offer));
    } catch (error) {
      reason = sentenceOf(error);
    }
    this.sendAnswer(offer, reason);
  }

  /** This node reserves nothing for a run, so it only has to accept again when it is called up. */
  private standBy({ run, attempt, waiting }: Fields<"hansa.control.standby/1">): void {
    const offer = this.runs.get(run)?.offer;
    if (offer?.attempt === attempt && !waiting) this.sendAnswer(offer, "");
  }

  /** Accept an offer, or refuse it if there is a reason. */
  private sendAnswer({ run, attempt }: Offer, reason: string): void {
    const verdict = reason === "" ? "accepted" : "refused";
    log(`run ${run}: ${verdict} ${reason}`);
    const shape = reason === "" ? shapeOf(this.terms.table) : null;
    const unused = { address: "", detail: NO_CODE, data_version: "", schema: null, holds_result: false, traces: false };
    this.toHub("hansa.control.answer/3", { run, attempt, verdict, reason, shape, ...unused });
  }

  /** Validate an offer. The node checks the plan, parties and keys itself instead of trusting the hub. */
  private accepted(offer: Offer): Run {
    const me = this.identity.name;
    const { data, submitter } = this.terms;
    const host = offer.hosts[SERVER] ?? "";
    const roles = JSON.stringify([offer.roles.client, offer.roles[SERVER], Object.keys(offer.roles).length]);
    need(offer.submitter === submitter, `this node accepts runs from ${submitter}, not from ${offer.submitter}`);
    need(offer.data === data, `data set '${offer.data}' is not bound on this node`);
    need(digestOf(offer.plan) === offer.digest, "plan digest mismatch");
    need(roles === JSON.stringify([[me], [SERVER], 2]), "the offer's roles do not match its plan");
    need(offer.hosts[me] === me && host !== me && host !== "", "the offer assigns a party to the wrong machine");
    const plan = planOf(offer.plan);
    need(plan.least >= 2, "an aggregate could be the update of one party; raise cohort or quorum");
    const keys = host === HUB ? undefined : meet(this.home, this.identity, host, offer.certificates[host] ?? "");
    const updates = new UpdateLog(offer.run, me, sealingKeys(this.identity).sign);
    return { offer, plan, host, keys, begun: false, sent: 0n, opened: 0n, updates };
  }

  private start({ run: name, attempt, addresses, epochs, roles }: Start): void {
    const run = this.runs.get(name);
    if (run?.offer.attempt !== attempt) throw new HansaError("LinkError", "this node did not accept the run");
    need(roles.client?.join() === this.identity.name, "the run is to begin without this node");
    if (run.host in addresses) {
      this.runs.delete(name);
      return this.trouble(run, new HansaError("LinkError", `this node cannot dial ${run.host} directly`), true);
    }
    run.epoch = epochs[run.host];
    run.begun = true;
  }

  private end({ run, attempt, status, cause }: Fields<"hansa.control.end/1">): void {
    log(`run ${run}: ${status} ${cause}`);
    if (this.runs.get(run)?.offer.attempt !== attempt) return;
    this.runs.delete(run);
    this.link.forget(run);
  }

  /** Handle a message from the server. */
  private receive(parcel: Parcel): void {
    const run = this.runs.get(parcel.run);
    if (!run?.begun) throw new HansaError("LinkError", "the run has ended, or did not begin");
    const me = this.identity.name;
    need(parcel.sender === SERVER && parcel.receiver === me, "a message that is not from the server to this party");
    need(parcel.sealed === (run.keys !== undefined), "a message between nodes must be sealed, and one from the hub must not");
    const { tag, fields } = decode(this.opened(run, parcel), ["hansa.train-task/2", "hansa.evaluate-task/2"]);
    const { round } = fields;
    if (tag === "hansa.evaluate-task/2") {
      // All rows are used for training, so there is no test set.
      return this.toServer(run, "hansa.site-evaluation/1", { round, metrics: {}, examples: 0n });
    }
    try {
      const update = train(fields.params, this.terms.table, run.plan);
      log(`run ${parcel.run}: round ${round}, loss ${update.scalars.loss.toFixed(4)}`);
      return this.toServer(run, "hansa.contribution/1", { round, ...update });
    } catch (error) {
      // The server must not wait for a party that cannot reply.
      this.toServer(run, "hansa.withdraw/1", { round, reason: kindOf(error) });
      return this.trouble(run, error as Error, false);
    }
  }

  private trouble({ offer }: Run, error: Error, fatal: boolean): void {
    const { run, attempt } = offer;
    const [party, kind, cause] = [this.identity.name, kindOf(error), sentenceOf(error)];
    const unused = { round: null, remedy: "", detail: NO_CODE };
    this.toHub("hansa.control.trouble/2", { run, attempt, party, kind, cause, fatal, ...unused });
  }

  private toHub<T extends Tag>(kind: T, fields: Fields<T>): void {
    this.link.send({ run: "", sender: "", receiver: "", sealed: false, kind, body: encode(kind, fields) });
  }

  private toServer<T extends Tag>(run: Run, kind: T, fields: Fields<T>): void {
    const sender = this.identity.name;
    const frame = encode(kind, fields);
    const parcel = { run: run.offer.run, sender, receiver: SERVER, sealed: run.keys !== undefined, kind };
    if (run.keys === undefined) {
      const committed = "hansa.run.committed/1";
      this.link.send({ ...parcel, receiver: "", kind: committed, body: encode(committed, run.updates.append(frame)) });
      this.link.send({ ...parcel, body: frame });
      return;
    }
    run.sent += 1n;
    const context = this.context(run, sender, run.host, kind, run.sent);
    this.link.send({ ...parcel, body: seal(frame, context, sealingKeys(this.identity), run.keys) });
  }

  private opened(run: Run, { kind, body }: Parcel): Buffer {
    if (run.keys === undefined) return body;
    const context = this.context(run, run.host, this.identity.name, kind, run.opened + 1n);
    const frame = open(body, context, sealingKeys(this.identity), run.keys);
    run.opened += 1n;
    return frame;
  }

  /** Return what an envelope between this node and the server's machine is bound to. */
  private context({ offer, epoch = "" }: Run, senderHost: string, receiverHost: string, tag: string, sequence: bigint): Context {
    const me = this.identity.name;
    const [sender, receiver] = senderHost === me ? [me, SERVER] : [SERVER, me];
    const epochs = senderHost === me ? [this.link.epoch, epoch] : [epoch, this.link.epoch];
    const run = [offer.run, offer.attempt, ...epochs, offer.digest].join("/");
    return { federation: this.identity.federation, run, senderHost, receiverHost, sender, receiver, tag, sequence };
  }
}

const kindOf = (error: unknown) => (error instanceof HansaError ? error.kind : (error as Error).name);
/** An error message on the wire is limited to 4,000 characters, and this one may quote a plan. */
const sentenceOf = (error: unknown) => (error as Error).message.slice(0, 1000);

function need(holds: boolean, otherwise: string): void {
  if (!holds) throw new HansaError("MessageError", otherwise);
}
