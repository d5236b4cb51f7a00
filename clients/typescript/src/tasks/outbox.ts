import { invalid } from "../errors.js";
import { encodeEvent, type NewEvent } from "../events.js";
import type { Transaction } from "../transaction.js";
import { decodeText, type Optional, toDate } from "../values.js";

/** A PostgreSQL connection, such as a client of `pg`. All values that it receives are strings. */
export interface Database {
  query(text: string, values: string[]): PromiseLike<unknown>;
}

/** The transaction with which a change commits. Set at most one of the two. */
export type InTransaction = Optional<{ tx: Transaction; database: Database }>;

export function checkTransaction({ tx, database }: InTransaction): void {
  if (tx !== undefined && database !== undefined) throw invalid("tx and database must not both be set");
  if (tx !== undefined && typeof tx?.publish !== "function") {
    throw invalid("tx must be a transaction of Almanac", "for PostgreSQL, use the option database");
  }
  if (database !== undefined && typeof database?.query !== "function") {
    throw invalid("database must have the method query(text, values)");
  }
}

const publishAll = `
  SELECT count(almanac.publish($1::text, e.payload, id => e.id, key => e.key, at => e.at,
    delay => e.delay_ms * interval '1 millisecond', replace => e.replace, headers => e.headers))
  FROM json_to_recordset($2::text::json)
    AS e(payload text, id text, key text, at timestamptz, delay_ms bigint, replace boolean, headers jsonb)`;

/** Writes events to the outbox in one statement. */
export async function publishInDatabase(database: Database, topic: string, events: NewEvent[]): Promise<void> {
  await database.query(publishAll, [topic, JSON.stringify(events.map(toRow))]);
}

export async function cancelInDatabase(database: Database, topic: string, id: string, key = ""): Promise<void> {
  await database.query("SELECT count(almanac.cancel($1::text, $2::text, nullif($3::text, '')))", [topic, id, key]);
}

function toRow(options: NewEvent): object {
  if (options.onlyIf !== undefined) throw invalid("the outbox does not support onlyIf", "check in the handler");
  const event = encodeEvent(options.payload, options, "");
  return {
    payload: decodeText(event.payload),
    id: event.messageId,
    key: decodeText(event.orderingKey) || null,
    at: event.dueMs ? toDate(event.dueMs) : null,
    delay_ms: Number(event.delayMs) || null,
    replace: event.replace,
    headers: Object.fromEntries(event.headers.map(({ name, value }) => [name, decodeText(value)])),
  };
}
