/** A device's storage in SQLite, which an app shares with its background task. */

import { openDatabaseAsync, type SQLiteDatabase } from "expo-sqlite";

import type { Bytes } from "../bytes.js";
import { describeError, HansaError } from "../errors.js";
import { makeDamageError } from "../ledger.js";
import type { Storage } from "../storage.js";

const SCHEMA = `
  PRAGMA busy_timeout = 10000;
  PRAGMA synchronous = EXTRA;
  CREATE TABLE IF NOT EXISTS participations (number INTEGER PRIMARY KEY, record TEXT NOT NULL);
  CREATE TABLE IF NOT EXISTS cache (population TEXT, name TEXT, content BLOB, PRIMARY KEY (population, name));
`;

export class SqliteStorage implements Storage {
  private database: Promise<SQLiteDatabase> | undefined;

  constructor(
    private readonly name: string,
    private readonly population: string,
  ) {}

  async readRecords(): Promise<unknown[]> {
    const rows = await this.query<{ number: number; record: string }>("SELECT * FROM participations ORDER BY number");
    if (rows.some(({ number }, index) => number !== index + 1)) {
      throw makeDamageError(`${this.name} lacks one of them`);
    }

    try {
      return rows.map(({ record }): unknown => JSON.parse(record));
    } catch {
      throw makeDamageError(`one in ${this.name} is not JSON`);
    }
  }

  /** Insert the record under the next number. That fails if another writer was first, so no transaction is needed. */
  async appendRecord(decide: (records: unknown[]) => unknown): Promise<void> {
    for (;;) {
      const records = await this.readRecords();
      const values = [records.length + 1, JSON.stringify(decide(records))];

      const isInserted = await this.use(async (database) => {
        try {
          await database.getAllAsync("INSERT INTO participations VALUES (?, ?)", values);
          return true;
        } catch (error) {
          const rivals = await database.getAllAsync("SELECT 1 FROM participations WHERE number = ?", [values[0]]);
          if (rivals.length === 0) {
            throw error;
          }
          return false;
        }
      });
      if (isInserted) {
        return;
      }
    }
  }

  async readCached(name: string): Promise<Bytes | undefined> {
    const statement = "SELECT content FROM cache WHERE population = ? AND name = ?";
    const rows = await this.query<{ content: Bytes | null }>(statement, [this.population, name]);
    return rows.at(0)?.content ?? undefined; // on iOS, an empty array may be stored as NULL
  }

  async writeCached(name: string, content: Bytes): Promise<void> {
    await this.query("INSERT OR REPLACE INTO cache VALUES (?, ?, ?)", [this.population, name, content]);
  }

  async keepCached(names: ReadonlySet<string>): Promise<void> {
    const placeholders = Array.from(names, () => "?").join(", ");
    const statement = `DELETE FROM cache WHERE population = ? AND name NOT IN (${placeholders})`;
    await this.query(statement, [this.population, ...names]);
  }

  async close(): Promise<void> {
    const opening = this.database;
    this.database = undefined;
    await opening?.then((database) => database.closeAsync()).catch(() => undefined);
  }

  private query<Row>(statement: string, values: (string | number | Bytes)[] = []): Promise<Row[]> {
    return this.use((database) => database.getAllAsync<Row>(statement, values));
  }

  private async use<Result>(action: (database: SQLiteDatabase) => Promise<Result>): Promise<Result> {
    try {
      return await action(await (this.database ??= this.open()));
    } catch (cause) {
      await this.close();
      const message = `the database "${this.name}" cannot be used (${describeError(cause)}); check the phone's free space`;
      throw new HansaError("storage_unavailable", message, { cause });
    }
  }

  private async open(): Promise<SQLiteDatabase> {
    // Expo would otherwise give all devices one connection, on which their statements would share a transaction.
    const database = await openDatabaseAsync(this.name, { useNewConnection: true });
    await database.execAsync(SCHEMA);
    return database;
  }
}
