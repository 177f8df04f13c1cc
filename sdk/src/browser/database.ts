/** A device's storage in IndexedDB, which all tabs of an origin share. */

import { type DBSchema, type IDBPDatabase, openDB } from "idb";

import type { Bytes } from "../bytes.js";
import { describeError, HansaError } from "../errors.js";
import type { Storage } from "../storage.js";

interface Schema extends DBSchema {
  participations: { key: number; value: unknown };
  cache: { key: [population: string, name: string]; value: Bytes };
}

type Database = IDBPDatabase<Schema>;

export class DatabaseStorage implements Storage {
  private database: Promise<Database> | undefined;

  constructor(
    private readonly name: string,
    private readonly population: string,
  ) {}

  readRecords(): Promise<unknown[]> {
    return this.use((database) => database.getAll("participations"));
  }

  async appendRecord(decide: (records: unknown[]) => unknown): Promise<void> {
    requestPersistence();

    await this.use(async (database) => {
      // IndexedDB runs the writing transactions on one store in turn, so two tabs cannot both find a round free.
      const transaction = database.transaction("participations", "readwrite", { durability: "strict" });
      const append = async (): Promise<void> => {
        await transaction.store.add(decide(await transaction.store.getAll()));
      };
      await Promise.all([append(), transaction.done]);
    });
  }

  readCached(name: string): Promise<Bytes | undefined> {
    return this.use((database) => database.get("cache", [this.population, name]));
  }

  async writeCached(name: string, content: Bytes): Promise<void> {
    await this.use((database) => database.put("cache", content, [this.population, name]));
  }

  async keepCached(names: ReadonlySet<string>): Promise<void> {
    await this.use(async (database) => {
      for (const [population, name] of await database.getAllKeys("cache")) {
        if (population === this.population && !names.has(name)) {
          await database.delete("cache", [population, name]);
        }
      }
    });
  }

  async close(): Promise<void> {
    const opening = this.database;
    this.database = undefined;
    const database = await opening?.catch(() => undefined);
    database?.close();
  }

  private async use<Result>(action: (database: Database) => Promise<Result>): Promise<Result> {
    try {
      return await action(await (this.database ??= this.open()));
    } catch (cause) {
      if (cause instanceof HansaError) {
        throw cause;
      }

      await this.close();
      const remedy = "allow this site to store data, or free some space";
      throw new HansaError(
        "storage_unavailable",
        `the database "${this.name}" cannot be used (${describeError(cause)}); ${remedy}`,
        { cause },
      );
    }
  }

  private open(): Promise<Database> {
    return openDB<Schema>(this.name, 1, {
      upgrade(database) {
        database.createObjectStore("participations", { autoIncrement: true });
        database.createObjectStore("cache");
      },
      blocking: () => void this.close(),
      terminated: () => void this.close(),
    });
  }
}

/** Ask the browser not to evict the records. The answer is not awaited, because Firefox puts the question to the user. */
function requestPersistence(): void {
  const manager = navigator.storage as Partial<StorageManager> | undefined;
  void manager?.persist?.().catch(() => false);
}
