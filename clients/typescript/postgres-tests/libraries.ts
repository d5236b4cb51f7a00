// Each library connects to the server that the variables PGHOST and PGUSER name. This file has no
// casts, so it also checks that the compiler accepts each transaction.
import type { DatabaseTransaction } from "@almanacdb/client";
import { PrismaPg } from "@prisma/adapter-pg";
import { PrismaClient } from "@prisma/client";
import { drizzle as drizzleForPg } from "drizzle-orm/node-postgres";
import { drizzle as drizzleForPostgresJs } from "drizzle-orm/postgres-js";
import createKnex from "knex";
import { CamelCasePlugin, Kysely, PostgresDialect } from "kysely";
import pg from "pg";
import postgres from "postgres";

type Body = (database: DatabaseTransaction) => Promise<void>;

interface Library {
  readonly pool: DatabaseTransaction;
  transaction(body: Body): Promise<unknown>;
}

export const pool = new pg.Pool();
const sql = postgres();
const drizzle = drizzleForPg(pool);
const drizzleJs = drizzleForPostgresJs(sql);
const kysely = new Kysely<object>({ dialect: new PostgresDialect({ pool }), plugins: [new CamelCasePlugin()] });
const knex = createKnex({ client: "pg", connection: {} });
const prisma = new PrismaClient({ adapter: new PrismaPg({}) });
const extended = prisma.$extends({});
const patience = { maxWait: 60_000, timeout: 60_000 };

async function pgTransaction(body: Body): Promise<void> {
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    await body(client);
    await client.query("COMMIT");
  } catch (error) {
    await client.query("ROLLBACK");
    throw error;
  } finally {
    client.release();
  }
}

export const libraries: Record<string, Library> = {
  pg: { pool, transaction: pgTransaction },
  "Postgres.js": { pool: sql, transaction: (body) => sql.begin((tx) => body(tx)) },
  "Drizzle on pg": { pool: drizzle, transaction: (body) => drizzle.transaction((tx) => body(tx)) },
  "Drizzle on Postgres.js": { pool: drizzleJs, transaction: (body) => drizzleJs.transaction((tx) => body(tx)) },
  Kysely: { pool: kysely, transaction: (body) => kysely.transaction().execute((tx) => body(tx)) },
  Knex: { pool: knex, transaction: (body) => knex.transaction((tx) => body(tx)) },
  Prisma: { pool: prisma, transaction: (body) => prisma.$transaction((tx) => body(tx), patience) },
  "Prisma with an extension": {
    pool: extended,
    transaction: (body) => extended.$transaction((tx) => body(tx), patience),
  },
};

export async function disconnect(): Promise<void> {
  await Promise.all([pool.end(), sql.end(), knex.destroy(), prisma.$disconnect()]);
}
