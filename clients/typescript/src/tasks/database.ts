import { invalid } from "../core/errors.js";

// The package depends on no database library, so it recognizes each by its methods.

/** A PostgreSQL connection, such as a client of `pg`. All values that it receives are strings. */
export interface Database {
  query(text: string, values: string[]): PromiseLike<unknown>;
}

interface Prisma {
  $executeRawUnsafe(text: string, ...values: string[]): PromiseLike<unknown>;
}

interface Kysely {
  readonly isTransaction: boolean;
  executeQuery(query: object): PromiseLike<unknown>;
}

interface Knex {
  readonly isTransaction?: boolean | undefined;
  raw(text: string, values: string[]): PromiseLike<unknown>;
}

interface Drizzle {
  readonly $client?: unknown;
  readonly $with: unknown;
  execute(query: object | string): PromiseLike<unknown>;
}

interface PostgresJs {
  unsafe(text: string, values: string[]): PromiseLike<unknown>;
}

/** A PostgreSQL transaction of `pg`, Postgres.js, Drizzle, Kysely, Knex or Prisma. */
export type DatabaseTransaction = Database | PostgresJs | Drizzle | Kysely | Knex | Prisma;

/** A statement must use each of its parameters once and in order, because Knex does not number them. */
interface Adapter extends Database {
  /** Whether each statement is known to get a connection of its own, and so to commit at once. */
  readonly isPool: boolean;
}

export function adapt(database: unknown): Adapter {
  if (hasMethod<Database>(database, "query")) {
    return { isPool: isDriverPool(database), query: (text, values) => database.query(text, values) };
  }
  if (hasMethod<PostgresJs>(database, "unsafe")) {
    return { isPool: isDriverPool(database), query: (text, values) => database.unsafe(text, values) };
  }
  if (hasMethod<Prisma>(database, "$executeRawUnsafe")) {
    return {
      isPool: hasMethod(database, "$connect"),
      query: (text, values) => database.$executeRawUnsafe(text, ...values),
    };
  }
  if (hasMethod<Kysely>(database, "executeQuery")) {
    return { isPool: !database.isTransaction, query: (text, values) => database.executeQuery(forKysely(text, values)) };
  }
  if (hasMethod<Knex>(database, "raw")) {
    return {
      isPool: !database.isTransaction,
      query: (text, values) => database.raw(text.replace(/\$\d+/g, "?"), values),
    };
  }
  if (hasMethod<Drizzle>(database, "$with")) {
    return {
      isPool: isDriverPool(database.$client),
      query: (text, values) => database.execute(forDrizzle(text, values)),
    };
  }
  throw invalid(
    "database must be a transaction of pg, Postgres.js, Drizzle, Kysely, Knex or Prisma",
    "for another library, pass an object with the method query(text, values)",
  );
}

function hasMethod<T>(value: unknown, name: string): value is T {
  return typeof Object(value)[name] === "function";
}

/** Recognizes the pools of `pg` and of Postgres.js. */
function isDriverPool(driver: unknown): boolean {
  return "idleCount" in Object(driver) || hasMethod(driver, "reserve");
}

/** Builds a CompiledQuery, whose node and ID only loggers and plugins read. */
function forKysely(sql: string, parameters: string[]): object {
  const query = { kind: "RawNode", sqlFragments: [sql], parameters: [] };
  return { sql, parameters, query, queryId: { queryId: "almanac" } };
}

/** Builds an SQLWrapper whose statement is already compiled. */
function forDrizzle(sql: string, params: string[]): object {
  return { getSQL: () => ({ toQuery: () => ({ sql, params }) }) };
}

/** Returns PostgreSQL's error code, which Drizzle and Prisma wrap in errors of their own. */
export function sqlState(error: unknown): unknown {
  const { code, cause, meta } = Object(error);
  return meta?.driverAdapterError?.cause?.originalCode ?? meta?.code ?? cause?.code ?? code;
}
