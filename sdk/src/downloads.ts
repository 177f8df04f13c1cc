/** The cache of a population's newest model, and of the blobs that it and the last task need. */

import type { Bytes } from "./bytes.js";
import { describeError, Refusal } from "./errors.js";
import { type Gateway, isTransient, matchesBlob } from "./gateway.js";
import { checkDownload, type Policy } from "./policy.js";
import {
  type BlobReference,
  envelopeSchema,
  listBlobs,
  type ModelDocument,
  parseDocument,
} from "./protocol/documents.js";
import { openModel, type Trust } from "./protocol/signatures.js";
import { REPORT_ENTRY, type Storage } from "./storage.js";

const MODEL_ENTRY = "model";

/** A verified model with its blobs. */
export interface ModelFiles {
  run: string;
  document: ModelDocument;
  parameters: Bytes;
  /** The content of each blob, by its digest. */
  contents: Record<string, Bytes>;
}

type SignedModel = Pick<ModelFiles, "run" | "document">;
/** Rejects if this device cannot run a model. */
type TryOut = (files: ModelFiles) => Promise<unknown>;

export class Downloads {
  constructor(
    private readonly storage: Storage,
    private readonly gateway: Gateway,
    private readonly trust: Trust,
    private readonly policy: Policy,
  ) {}

  /** Return the files of a task's model. */
  async fetchForTask(model: SignedModel, signal: AbortSignal): Promise<ModelFiles> {
    const files = await this.fetchFiles(model, signal);
    await this.prune([model, await this.readStoredModel()]);
    return files;
  }

  /** Return the gateway's newest release, or the stored one if that is newer or anything fails. */
  async fetchNewest(tryOut: TryOut, signal: AbortSignal): Promise<ModelFiles | null> {
    try {
      const envelope = await this.gateway.fetchModel(signal);
      if (envelope !== null) {
        return await this.adopt(envelope, tryOut, signal);
      }
    } catch (error) {
      const stored = signal.aborted ? null : await this.readStored();
      if (stored === null) {
        throw error;
      }
      if (!isTransient(error)) {
        console.warn(`Hansa keeps the stored model, because the gateway's cannot be used: ${describeError(error)}`);
      }
      return stored;
    }
    return this.readStored();
  }

  /** Return the stored model without using the network; null if it is missing or damaged. */
  async readStored(): Promise<ModelFiles | null> {
    const model = await this.readStoredModel();
    if (model === null) {
      return null;
    }

    const contents: ModelFiles["contents"] = {};
    for (const blob of listBlobs(model.document)) {
      const content = await this.readBlob(blob);
      if (content === null) {
        return null;
      }
      contents[blob.sha256] = content;
    }
    return { ...model, parameters: contents[model.document.parameters.sha256], contents };
  }

  /** Store a release in place of the stored one, unless that has a higher sequence number. */
  private async adopt(envelope: Bytes, tryOut: TryOut, signal: AbortSignal): Promise<ModelFiles> {
    const offered = await this.open(envelope);
    const stored = await this.readStoredModel();
    if (stored !== null && supersedes(stored, offered)) {
      return this.fetchFiles(stored, signal);
    }

    checkDownload(offered.document, this.policy);
    const files = await this.fetchFiles(offered, signal);
    if (stored !== null && !isEqual(stored.document.graphs, offered.document.graphs)) {
      await tryOut(files); // new graphs may need an operator that this device's runtime lacks
    }

    const storedMeanwhile = await this.readStoredModel();
    if (storedMeanwhile !== null && supersedes(storedMeanwhile, offered)) {
      return this.fetchFiles(storedMeanwhile, signal);
    }

    // The envelope is written last, so that the stored model stays whole if anything fails. A round that has begun during
    // the download may have pruned the new blobs, so they are checked once more.
    await this.fetchFiles(offered, signal);
    await this.storage.writeCached(MODEL_ENTRY, envelope);
    await this.prune([offered]);
    return files;
  }

  private async open(json: Bytes): Promise<SignedModel> {
    const envelope = parseDocument(envelopeSchema, json, "the model's envelope");
    return { run: envelope.run, document: await openModel(envelope, this.trust) };
  }

  private async readStoredModel(): Promise<SignedModel | null> {
    const envelope = await this.storage.readCached(MODEL_ENTRY);
    try {
      return envelope === undefined ? null : await this.open(envelope);
    } catch (error) {
      if (error instanceof Refusal) {
        return null; // the entry is damaged, or the app now has another key or interface
      }
      throw error;
    }
  }

  private async fetchFiles(model: SignedModel, signal: AbortSignal): Promise<ModelFiles> {
    const contents: ModelFiles["contents"] = {};
    for (const blob of listBlobs(model.document)) {
      let content = await this.readBlob(blob);
      if (content === null) {
        content = await this.gateway.download(blob, signal);
        await this.storage.writeCached(blob.sha256, content);
      }
      contents[blob.sha256] = content;
    }
    return { ...model, parameters: contents[model.document.parameters.sha256], contents };
  }

  private async readBlob(blob: BlobReference): Promise<Bytes | null> {
    const content = await this.storage.readCached(blob.sha256);
    return content !== undefined && (await matchesBlob(content, blob)) ? content : null;
  }

  private async prune(needed: readonly (SignedModel | null)[]): Promise<void> {
    const blobs = needed.flatMap((model) => (model === null ? [] : listBlobs(model.document)));
    await this.storage.keepCached(new Set([MODEL_ENTRY, REPORT_ENTRY, ...blobs.map((blob) => blob.sha256)]));
  }
}

function supersedes(stored: SignedModel, offered: SignedModel): boolean {
  return stored.document.sequence > offered.document.sequence || isEqual(stored, offered);
}

function isEqual(first: object, second: object): boolean {
  return JSON.stringify(first) === JSON.stringify(second);
}
