import type { Bytes } from "./bytes.js";
import { describeError, HansaError } from "./errors.js";

/** The entry of the cache that holds a report until the gateway has it. */
export const REPORT_ENTRY = "report";

/** What a device keeps across restarts: IndexedDB in a browser, a folder in Node.js, and SQLite on a phone. */
export interface Storage {
  /** Return the installation's participation records, for all populations, oldest first. */
  readRecords(): Promise<unknown[]>;

  /**
   * Append the record that `decide` returns for the current ones, durably, and atomically across tabs and processes.
   * If `decide` throws, nothing is written. It may be called more than once.
   */
  appendRecord(decide: (records: unknown[]) => unknown): Promise<void>;

  /** Read from the population's cache, whose entries may vanish at any time. */
  readCached(name: string): Promise<Bytes | undefined>;
  writeCached(name: string, content: Bytes): Promise<void>;

  /** Remove all entries of the population's cache but the named ones. */
  keepCached(names: ReadonlySet<string>): Promise<void>;

  close(): Promise<void>;
}

/** An app's own store for the participation records. They are JSON values, which it must return unchanged. */
export type LedgerStore = Pick<Storage, "readRecords" | "appendRecord">;

/** Return a storage whose new records go to an app's store. Those from before the app had one still count. */
export function withLedgerStore(storage: Storage, store: LedgerStore): Storage {
  if (typeof store.readRecords !== "function" || typeof store.appendRecord !== "function") {
    throw new HansaError("bad_options", "ledger must have the methods readRecords and appendRecord");
  }

  async function use<Result>(action: () => Promise<Result>): Promise<Result> {
    try {
      return await action();
    } catch (cause) {
      const message = `the app's ledger failed: ${describeError(cause)}`;
      throw cause instanceof HansaError ? cause : new HansaError("storage_unavailable", message, { cause });
    }
  }

  return {
    readRecords: () => use(async () => [...(await storage.readRecords()), ...(await store.readRecords())]),
    async appendRecord(decide) {
      const earlier = await storage.readRecords();
      await use(() => store.appendRecord((records) => decide([...earlier, ...records])));
    },
    readCached: storage.readCached.bind(storage),
    writeCached: storage.writeCached.bind(storage),
    keepCached: storage.keepCached.bind(storage),
    close: storage.close.bind(storage),
  };
}
