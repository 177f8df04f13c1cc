import type { Bytes } from "./bytes.js";

/** The entry of the cache that holds a report until the gateway has it. */
export const REPORT_ENTRY = "report";

/** What a device keeps across restarts: IndexedDB in a browser, and a folder in Node.js. */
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
