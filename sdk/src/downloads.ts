/** The cache of a population's newest model, and of the blobs that it and the last task need. */

import type { Bytes } from "./bytes.js";
import { Refusal } from "./errors.js";
import { type Gateway, isTransient, matchesBlob } from "./gateway.js";
import { checkDownload, type Policy } from "./policy.js";
import { type BlobReference, envelopeSchema, type ModelDocument, parseDocument } from "./protocol/documents.js";
import { openModel, type Trust } from "./protocol/signatures.js";
import { REPORT_ENTRY, type Storage } from "./storage.js";

const MODEL_ENTRY = "model";

/** A verified model with its blobs. */
export interface ModelFiles {
  run: string;
  document: ModelDocument;
  parameters: Bytes;
  trainingGraph: Bytes;
  inferenceGraph: Bytes;
}

type SignedModel = Pick<ModelFiles, "run" | "document">;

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

  /** Return the newest model: the gateway's, or the stored one if the gateway is unreachable or lags. */
  async fetchNewest(signal: AbortSignal): Promise<ModelFiles | null> {
    try {
      const envelope = await this.gateway.fetchModel(signal);
      if (envelope !== null) {
        return await this.adopt(envelope, signal);
      }
    } catch (error) {
      const stored = isTransient(error) ? await this.readStored() : null;
      if (stored === null) {
        throw error;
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

    const [parameters, trainingGraph, inferenceGraph] = await Promise.all(
      listBlobs(model).map((blob) => this.readBlob(blob)),
    );
    if (parameters === null || trainingGraph === null || inferenceGraph === null) {
      return null;
    }
    return { ...model, parameters, trainingGraph, inferenceGraph };
  }

  /** Store a model in place of the stored one, unless that is a later round of the same run. */
  private async adopt(envelope: Bytes, signal: AbortSignal): Promise<ModelFiles> {
    const offered = await this.open(envelope);
    checkDownload(offered.document, this.policy);

    const stored = await this.readStoredModel();
    if (stored !== null && isLater(stored, offered)) {
      return this.fetchFiles(stored, signal);
    }

    // The envelope is written last, so that the stored model stays whole if the download fails.
    const files = await this.fetchFiles(offered, signal);
    const storedMeanwhile = await this.readStoredModel();
    if (storedMeanwhile !== null && isLater(storedMeanwhile, offered)) {
      return this.fetchFiles(storedMeanwhile, signal);
    }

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
        return null; // the entry is damaged, or the app now ships another key
      }
      throw error;
    }
  }

  private async fetchFiles(model: SignedModel, signal: AbortSignal): Promise<ModelFiles> {
    const contents = [];
    for (const blob of listBlobs(model)) {
      let content = await this.readBlob(blob);
      if (content === null) {
        content = await this.gateway.download(blob, signal);
        await this.storage.writeCached(blob.sha256, content);
      }
      contents.push(content);
    }

    const [parameters, trainingGraph, inferenceGraph] = contents;
    return { ...model, parameters, trainingGraph, inferenceGraph };
  }

  private async readBlob(blob: BlobReference): Promise<Bytes | null> {
    const content = await this.storage.readCached(blob.sha256);
    return content !== undefined && (await matchesBlob(content, blob)) ? content : null;
  }

  private async prune(needed: readonly (SignedModel | null)[]): Promise<void> {
    const blobs = needed.flatMap((model) => (model === null ? [] : listBlobs(model)));
    await this.storage.keepCached(new Set([MODEL_ENTRY, REPORT_ENTRY, ...blobs.map((blob) => blob.sha256)]));
  }
}

function listBlobs({ document }: SignedModel): BlobReference[] {
  return [document.parameters, document.graphs.training, document.graphs.inference];
}

function isLater(model: SignedModel, other: SignedModel): boolean {
  return model.run === other.run && model.document.round > other.document.round;
}
