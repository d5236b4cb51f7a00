import { AlmanacError, invalid } from "../core/errors.js";
import { checkName, encodeStored } from "../core/stored.js";
import { decodeText, type Optional, toDate } from "../core/values.js";
import { encodeEvent, type NewEvent } from "../events/events.js";
import { noteCancel } from "../events/origin.js";
import type { Transaction } from "../transactions/transaction.js";
import { adapt, type DatabaseTransaction, sqlState } from "./database.js";

/** The transaction with which a change commits. Set at most one of the two. `database` excludes `onlyIf` and `unique`. */
export type InTransaction = Optional<{ tx: Transaction; database: DatabaseTransaction }>;

/** An option that is present but undefined is usually a transaction that the caller has lost. */
export function checkTransaction(options: InTransaction): void {
  const { tx, database } = options;
  if (tx !== undefined && database !== undefined) throw invalid("tx and database must not both be set");
  if (tx !== undefined && typeof tx?.publish !== "function") {
    throw invalid("tx must be a transaction of Almanac", "for PostgreSQL, use the option database");
  }
  if (database !== undefined && adapt(database).isPool) {
    throw invalid(
      "database is a pool, so no rollback could undo the call",
      "pass the transaction, or the connection that has run BEGIN; without a transaction, omit the option",
    );
  }
  if (tx || database) return;
  const lost = ["tx", "database"].find((name) => name in options);
  if (!lost) return;
  throw invalid(
    `${lost} is undefined, so no rollback could undo the call`,
    `pass a transaction; if it is optional, write ${lost} ? { ${lost} } : {}`,
  );
}

const undefinedFunction = "42883";

const publishAll = `
  SELECT count(almanac.publish($1::text, e.payload, id => e.id, key => e.key, at => e.at,
    delay => e.delay_ms * interval '1 millisecond', replace => e.replace, headers => e.headers))
  FROM json_to_recordset($2::text::json)
    AS e(payload text, id text, key text, at timestamptz, delay_ms bigint, replace boolean, headers jsonb)`;

/** Writes events to the outbox in one statement. */
export async function publishInDatabase(
  database: DatabaseTransaction,
  topic: string,
  events: NewEvent[],
): Promise<void> {
  await adapt(database).query(publishAll, [topic, JSON.stringify(events.map(toRow))]);
}

interface JobAddress {
  readonly queue: string;
  readonly id: string;
  readonly key: string | undefined;
}

export async function cancelInDatabase(database: DatabaseTransaction, job: JobAddress): Promise<void> {
  noteCancel(job.id);
  const statement = "SELECT count(almanac.cancel($1::text, $2::text, nullif($3::text, '')))";
  await adapt(database).query(statement, [job.queue, job.id, job.key ?? ""]);
}

export async function signalInDatabase(
  database: DatabaseTransaction,
  job: JobAddress,
  name: string,
  value: unknown,
): Promise<void> {
  const statement = `
    SELECT count(almanac.signal($1::text, $2::text, $3::text, nullif($4::text, '')::json, nullif($5::text, '')))`;
  const json = decodeText(encodeStored(`signal "${checkName(name)}"`, value));
  try {
    await adapt(database).query(statement, [job.queue, job.id, name, json, job.key ?? ""]);
  } catch (cause) {
    if (sqlState(cause) !== undefinedFunction) throw cause;
    const message = "the outbox lacks the function almanac.signal, so its schema must be applied again";
    const remedy = 'upgrade the relays, and then apply the output of "almanac outbox schema"';
    throw new AlmanacError("unimplemented", message, { remedy, cause });
  }
}

function toRow(options: NewEvent): object {
  if (options.onlyIf !== undefined) throw invalid("the outbox does not support onlyIf", "check in the handler");
  if (options.unique !== undefined) {
    const remedy = "enqueue the job after the commit, without the option database";
    throw invalid("the outbox does not support unique, because its replay would merge successive jobs", remedy);
  }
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
