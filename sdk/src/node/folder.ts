/**
 * A device's storage in a folder, which several processes may share.
 *
 * The records are the files `participations/1.json`, `2.json` and so on, which never change. A process appends one by linking
 * a finished file to the next name. That fails if another process was first, so no lock is needed, and a crash leaves none.
 */

import { randomUUID } from "node:crypto";
import { link, mkdir, open, readdir, readFile, rename, rm, writeFile } from "node:fs/promises";
import { dirname, join, resolve } from "node:path";

import type { Bytes } from "../bytes.js";
import { describeError, HansaError } from "../errors.js";
import { makeDamageError } from "../ledger.js";
import type { Storage } from "../storage.js";

const PRIVATE_FOLDER = { recursive: true, mode: 0o700 };

export class FolderStorage implements Storage {
  private readonly root: string;
  private readonly records: string;
  private readonly cache: string;

  constructor(folder: string, population: string) {
    this.root = resolve(folder);
    this.records = join(this.root, "participations");
    this.cache = join(this.root, `cache-${encodeURIComponent(population)}`);
  }

  readRecords(): Promise<unknown[]> {
    return this.use(this.records, async () => {
      const names = await readdir(this.records);
      const count = names.filter((name) => /^\d+\.json$/.test(name)).length;

      const records: unknown[] = [];
      for (let number = 1; number <= count; number++) {
        const path = join(this.records, `${number}.json`);
        try {
          records.push(JSON.parse(await readFile(path, "utf8")));
        } catch (error) {
          if (error instanceof SyntaxError || hasCode(error, "ENOENT")) {
            throw makeDamageError(`${path} is missing or is not JSON`);
          }
          throw error;
        }
      }
      return records;
    });
  }

  appendRecord(decide: (records: unknown[]) => unknown): Promise<void> {
    return this.use(this.records, async () => {
      let isWritten = false;
      while (!isWritten) {
        const records = await this.readRecords();
        isWritten = await createDurably(
          join(this.records, `${records.length + 1}.json`),
          JSON.stringify(decide(records)),
        );
      }

      // The folders themselves may be new.
      for (const folder of [this.records, this.root, dirname(this.root)]) {
        await syncFolder(folder);
      }
    });
  }

  readCached(name: string): Promise<Bytes | undefined> {
    return this.use(this.cache, async () => {
      try {
        return new Uint8Array(await readFile(join(this.cache, name)));
      } catch (error) {
        if (hasCode(error, "ENOENT")) {
          return undefined;
        }
        throw error;
      }
    });
  }

  writeCached(name: string, content: Bytes): Promise<void> {
    return this.use(this.cache, async () => {
      const draft = join(this.root, `${randomUUID()}.tmp`);
      await writeFile(draft, content);
      await rename(draft, join(this.cache, name));
    });
  }

  keepCached(names: ReadonlySet<string>): Promise<void> {
    return this.use(this.cache, async () => {
      for (const name of await readdir(this.cache)) {
        if (!names.has(name)) {
          await rm(join(this.cache, name), { force: true });
        }
      }
    });
  }

  close(): Promise<void> {
    return Promise.resolve();
  }

  private async use<Result>(folder: string, action: () => Promise<Result>): Promise<Result> {
    try {
      await mkdir(folder, PRIVATE_FOLDER);
      return await action();
    } catch (cause) {
      if (cause instanceof HansaError) {
        throw cause;
      }
      throw new HansaError(
        "storage_unavailable",
        `${this.root} cannot be used (${describeError(cause)}); check its permissions and the free space`,
        { cause },
      );
    }
  }
}

/** Create a file with its whole content at once. Return false if it exists. */
async function createDurably(path: string, content: string): Promise<boolean> {
  const draft = `${path}.${randomUUID()}.tmp`;
  try {
    await writeFile(draft, content, { flush: true });
    await link(draft, path);
    return true;
  } catch (error) {
    if (hasCode(error, "EEXIST")) {
      return false;
    }
    throw error;
  } finally {
    await rm(draft, { force: true });
  }
}

async function syncFolder(folder: string): Promise<void> {
  if (process.platform === "win32") {
    return; // Windows cannot flush a folder
  }

  const handle = await open(folder);
  try {
    await handle.sync();
  } finally {
    await handle.close();
  }
}

function hasCode(error: unknown, code: string): boolean {
  return error instanceof Error && "code" in error && error.code === code;
}
