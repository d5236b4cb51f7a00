-- Almanac's transactional outbox, version 1, for PostgreSQL 14 and later.
-- This is one statement, so it is atomic both inside and outside a migration's transaction.
DO $schema$
DECLARE
    outbox_owner regrole;
    lacks_signal boolean;
    command      text;
BEGIN

IF current_setting('server_version_num')::integer < 140000 THEN
    RAISE 'almanac: the outbox needs PostgreSQL 14 or later';
END IF;

-- Concurrent migrations take turns. The number is "almanac" in ASCII.
PERFORM pg_advisory_xact_lock(27422289782792547);

-- Part 1 runs once for each database. Additions belong in part 2, which also reaches older outboxes.
<<install>> BEGIN
EXIT install WHEN EXISTS (SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
                          WHERE n.nspname = 'almanac' AND p.proname = 'outbox_version');

-- CREATE SCHEMA IF NOT EXISTS would need a privilege on the database even if the schema exists.
IF to_regnamespace('almanac') IS NULL THEN
    CREATE SCHEMA almanac;
END IF;

-- The version is a function, so that a dump without data keeps it.
CREATE FUNCTION almanac.outbox_version() RETURNS integer LANGUAGE sql AS 'SELECT 1';

-- The ID separates this outbox's keys in Almanac from those of other databases.
CREATE TABLE almanac.outbox_identity (
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    id        uuid NOT NULL DEFAULT gen_random_uuid()
);

-- The operations that wait for the relay. The column seq orders them, and row_id identifies them,
-- because a sequence can repeat its numbers after a failover. Vacuum does not truncate the table,
-- because that would block the application's inserts.
CREATE TABLE almanac.outbox (
    seq       bigint GENERATED ALWAYS AS IDENTITY (CACHE 1),
    row_id    uuid NOT NULL DEFAULT gen_random_uuid(),
    called_at timestamptz NOT NULL,
    due_at    timestamptz,
    bytes     integer NOT NULL,
    topic     text COLLATE "C" NOT NULL,
    operation text NOT NULL,
    id        text,
    key       text,
    headers   jsonb,
    payload   bytea NOT NULL,
    PRIMARY KEY (topic, seq)
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000,
    autovacuum_vacuum_cost_delay = 0, vacuum_index_cleanup = on, vacuum_truncate = false
);

-- The operations that the relay has given up.
CREATE TABLE almanac.outbox_failures (
    LIKE almanac.outbox,
    error     text NOT NULL,
    failed_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (row_id)
);

-- These serve find_task. They are partial, so that other events do not pay for them.
CREATE INDEX ON almanac.outbox (id) WHERE headers ->> 'task' IS NOT NULL;
CREATE INDEX ON almanac.outbox_failures (id) WHERE headers ->> 'task' IS NOT NULL;

-- For each topic, the last batch whose rows have left the outbox, and the error that holds the next.
CREATE TABLE almanac.outbox_topics (
    topic text COLLATE "C" PRIMARY KEY,
    batch bigint NOT NULL DEFAULT 0,
    token text NOT NULL DEFAULT '',
    error text NOT NULL DEFAULT ''
);

-- This function has only its caller's privileges, so an application cannot use it directly.
CREATE FUNCTION almanac.outbox_insert(
    operation text, topic text, payload bytea, id text, key text, at timestamptz, delay interval, headers jsonb
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    called_at timestamptz := clock_timestamp();
    due_at    timestamptz := coalesce(at, called_at + delay);
    bytes     integer := octet_length(payload) + octet_length(convert_to(concat(id, key, headers), 'UTF8'));
    problem   text;
BEGIN
    problem := CASE
        WHEN topic IS NULL OR octet_length(convert_to(topic, 'UTF8')) NOT BETWEEN 1 AND 255
            THEN 'topic must have 1 to 255 bytes'
        WHEN topic COLLATE "C" ~ '[/[:cntrl:]]' THEN 'topic must not contain slashes or control characters'
        WHEN payload IS NULL THEN 'payload must not be null'
        WHEN bytes > 16 * 1024 * 1024 THEN 'the event must not exceed 16 MiB'
        WHEN id IS NULL AND operation <> 'publish' THEN operation || ' requires an id'
        WHEN octet_length(convert_to(id, 'UTF8')) NOT BETWEEN 1 AND 1024 THEN 'id must have 1 to 1024 bytes'
        WHEN octet_length(convert_to(key, 'UTF8')) NOT BETWEEN 1 AND 1024 THEN 'key must have 1 to 1024 bytes'
        WHEN at IS NOT NULL AND delay IS NOT NULL THEN 'at and delay are mutually exclusive'
        WHEN due_at IS NULL AND operation = 'reschedule' THEN 'reschedule requires at or delay'
        WHEN NOT isfinite(due_at) THEN 'the due time must be finite'
        WHEN jsonb_typeof(headers) <> 'object' THEN 'headers must be a JSON object'
    END;
    IF problem IS NULL AND headers IS NOT NULL THEN
        SELECT CASE
            WHEN count(*) > 1024 THEN 'an event must not have more than 1024 headers'
            WHEN bool_or(jsonb_typeof(h.value) <> 'string') THEN 'the values of headers must be strings'
        END INTO problem FROM jsonb_each(headers) h;
    END IF;
    IF problem IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'almanac: ' || problem;
    END IF;
    INSERT INTO almanac.outbox (called_at, due_at, bytes, topic, operation, id, key, headers, payload)
    VALUES (called_at, due_at, bytes, topic, operation, id, key, headers, payload);
END $$;

CREATE FUNCTION almanac.publish_bytes(
    topic text, payload bytea, id text = NULL, key text = NULL, at timestamptz = NULL, delay interval = NULL,
    replace boolean = false, headers jsonb = NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM almanac.outbox_insert(
        CASE WHEN replace THEN 'replace' ELSE 'publish' END, topic, payload, id, key, at, delay, headers);
END $$;

CREATE FUNCTION almanac.publish(
    topic text, payload text, id text = NULL, key text = NULL, at timestamptz = NULL, delay interval = NULL,
    replace boolean = false, headers jsonb = NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM almanac.publish_bytes(topic, convert_to(payload, 'UTF8'), id, key, at, delay, replace, headers);
END $$;

CREATE FUNCTION almanac.publish(
    topic text, payload json, id text = NULL, key text = NULL, at timestamptz = NULL, delay interval = NULL,
    replace boolean = false, headers jsonb = NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM almanac.publish_bytes(topic, convert_to(payload::text, 'UTF8'), id, key, at, delay, replace, headers);
END $$;

CREATE FUNCTION almanac.publish(
    topic text, payload jsonb, id text = NULL, key text = NULL, at timestamptz = NULL, delay interval = NULL,
    replace boolean = false, headers jsonb = NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM almanac.publish_bytes(topic, convert_to(payload::text, 'UTF8'), id, key, at, delay, replace, headers);
END $$;

-- Returns a task's job that waits for the relay, or that the relay has given up with an error.
CREATE FUNCTION almanac.find_task(topic text, id text) RETURNS TABLE (task text, payload bytea, error text)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT o.headers ->> 'task', o.payload, NULL FROM almanac.outbox o
    WHERE o.topic = $1 AND o.id = $2 AND o.headers ->> 'task' IS NOT NULL
    UNION ALL
    SELECT f.headers ->> 'task', f.payload, f.error FROM almanac.outbox_failures f
    WHERE f.topic = $1 AND f.id = $2 AND f.headers ->> 'task' IS NOT NULL
    ORDER BY 3 NULLS FIRST LIMIT 1
$$;

-- The relay needs this one, even where the default privileges of functions are revoked.
GRANT EXECUTE ON FUNCTION almanac.outbox_version TO PUBLIC;

END install;

-- Part 2 runs every time, and changes only what is missing. An application's migrations may run it
-- under any role, so a lack of privileges is no error.

-- Neither a new outbox nor a dump without data has an ID.
BEGIN
    INSERT INTO almanac.outbox_identity DEFAULT VALUES ON CONFLICT DO NOTHING;
EXCEPTION WHEN insufficient_privilege THEN
    NULL; -- The relay reports a missing ID.
END;

SELECT relowner INTO outbox_owner FROM pg_class WHERE relnamespace = 'almanac'::regnamespace AND relname = 'outbox';
IF NOT pg_has_role(outbox_owner, 'USAGE') THEN
    RAISE NOTICE USING MESSAGE = 'almanac: only the role ' || outbox_owner || ' can update the installed outbox';
    RETURN;
END IF;
IF almanac.outbox_version() <> 1 THEN
    RETURN; -- A later release has installed it.
END IF;

lacks_signal := NOT EXISTS (SELECT FROM pg_proc WHERE pronamespace = 'almanac'::regnamespace AND proname = 'signal');
<<add_changes>> BEGIN
    EXIT add_changes WHEN EXISTS (SELECT FROM pg_proc WHERE pronamespace = 'almanac'::regnamespace
                                  AND proname = 'signal' AND strpos(prosrc, '"search"') > 0);

    -- A call that omits the key searches under all keys. The handle of a job without a key passes
    -- NULL, and must not search. The default is therefore a text that is too long to be a key.
    -- A replaced function keeps its owner and its grants.
    CREATE OR REPLACE FUNCTION almanac.cancel(
        topic text, id text, key text = repeat('*', 1025)
    ) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    DECLARE
        given_key text := nullif(key, repeat('*', 1025));
        headers   jsonb := CASE WHEN key IS DISTINCT FROM given_key THEN '{"search": "true"}' END;
    BEGIN
        PERFORM almanac.outbox_insert('cancel', topic, '', id, given_key, NULL, NULL, headers);
    END $$;

    CREATE OR REPLACE FUNCTION almanac.reschedule(
        topic text, id text, key text = repeat('*', 1025), at timestamptz = NULL, delay interval = NULL
    ) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    DECLARE
        given_key text := nullif(key, repeat('*', 1025));
        headers   jsonb := CASE WHEN key IS DISTINCT FROM given_key THEN '{"search": "true"}' END;
    BEGIN
        PERFORM almanac.outbox_insert('reschedule', topic, '', id, given_key, at, delay, headers);
    END $$;

    -- The name is a header, because the relay of 0.2.0 depends on the tables' exact columns.
    CREATE OR REPLACE FUNCTION almanac.signal(
        topic text, id text, name text, value json = NULL, key text = repeat('*', 1025)
    ) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    DECLARE
        payload   bytea := convert_to(coalesce(value::text, ''), 'UTF8');
        given_key text := nullif(key, repeat('*', 1025));
        headers   jsonb := CASE WHEN key IS DISTINCT FROM given_key THEN '{"search": "true"}' ELSE '{}' END;
    BEGIN
        IF name IS NULL OR octet_length(convert_to(name, 'UTF8')) NOT BETWEEN 1 AND 256 THEN
            RAISE invalid_parameter_value USING MESSAGE = 'almanac: name must have 1 to 256 bytes';
        END IF;
        IF octet_length(payload) > 256 * 1024 THEN
            RAISE invalid_parameter_value USING MESSAGE = 'almanac: value must not exceed 256 KiB';
        END IF;
        headers := headers || jsonb_build_object('name', name);
        PERFORM almanac.outbox_insert('signal', topic, payload, id, given_key, NULL, NULL, headers);
    END $$;
    IF lacks_signal THEN
        -- It runs with its owner's privileges, which must not be those of a superuser who added it.
        EXECUTE 'ALTER FUNCTION almanac.signal OWNER TO ' || outbox_owner;
    END IF;
EXCEPTION WHEN insufficient_privilege THEN
    RAISE NOTICE USING MESSAGE = 'almanac: cannot update the functions cancel, reschedule and signal: ' || SQLERRM;
    lacks_signal := false;
END add_changes;

-- A caller acts with the relay's permissions in Almanac, so each role needs an explicit grant. But
-- PUBLIC can execute a function that is new, or that was restored without its ACL. That default is
-- an ACL's first entry, whereas an explicit grant to PUBLIC is appended, and so stays.
FOR command IN
    SELECT 'REVOKE EXECUTE ON FUNCTION ' || oid::regprocedure || ' FROM PUBLIC' FROM pg_proc
    WHERE pronamespace = 'almanac'::regnamespace
        AND proname IN ('publish', 'publish_bytes', 'cancel', 'reschedule', 'signal', 'find_task', 'outbox_insert')
        AND (proacl IS NULL OR starts_with(proacl[1]::text, '='))
LOOP
    EXECUTE command;
END LOOP;

-- GRANT ON ALL FUNCTIONS does not cover later ones, so the roles that can cancel get the new function.
IF lacks_signal THEN
    FOR command IN
        SELECT concat('GRANT EXECUTE ON FUNCTION almanac.signal TO ',
            CASE WHEN grantee = 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
            CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)
        FROM pg_proc, aclexplode(proacl) WHERE oid = 'almanac.cancel(text, text, text)'::regprocedure
    LOOP
        EXECUTE command;
    END LOOP;
END IF;

<<add_applied>> BEGIN
    EXIT add_applied WHEN EXISTS (SELECT FROM pg_class
                                  WHERE relnamespace = 'almanac'::regnamespace AND relname = 'outbox_applied');

    -- The outbox's own row type would keep pg_restore --clean from replacing that table.
    IF to_regtype('almanac.outbox_call') IS NULL THEN
        CREATE TYPE almanac.outbox_call AS (
            seq bigint, row_id uuid, called_at timestamptz, due_at timestamptz, bytes integer,
            operation text, id text, key text, headers jsonb, payload bytea
        );
    END IF;

    -- The batches that a relay with --keep-applied has settled, for a replay after a restore of
    -- Almanac. A batch is one row, so it is either complete or missing. It omits the failed calls.
    CREATE TABLE almanac.outbox_applied (
        batch          bigint NOT NULL,
        applied_at     timestamptz NOT NULL,
        bytes          integer NOT NULL,
        topic          text COLLATE "C" NOT NULL,
        token          text NOT NULL,
        previous_token text NOT NULL,
        keyspace       text NOT NULL,
        calls          almanac.outbox_call[] NOT NULL,
        PRIMARY KEY (topic, batch)
    );
    CREATE INDEX ON almanac.outbox_applied (topic, applied_at);

    -- The table has the outbox's payloads, so it gets the outbox's owner and grants, instead of the
    -- default privileges of the role that adds it.
    EXECUTE 'ALTER TYPE almanac.outbox_call OWNER TO ' || outbox_owner;
    EXECUTE 'ALTER TABLE almanac.outbox_applied OWNER TO ' || outbox_owner;
    FOR command IN
        SELECT concat('REVOKE ALL ON almanac.outbox_applied FROM ',
            CASE WHEN grantee = 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
        FROM pg_class, aclexplode(relacl) WHERE oid = 'almanac.outbox_applied'::regclass AND grantee <> relowner
    LOOP
        EXECUTE command;
    END LOOP;
    FOR command IN
        SELECT concat('GRANT ', privilege_type, ' ON almanac.outbox_applied TO ',
            CASE WHEN grantee = 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
            CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)
        FROM pg_class, aclexplode(relacl) WHERE oid = 'almanac.outbox'::regclass
    LOOP
        EXECUTE command;
    END LOOP;
EXCEPTION WHEN insufficient_privilege THEN
    RAISE NOTICE USING MESSAGE = 'almanac: cannot add the table almanac.outbox_applied: ' || SQLERRM;
END add_applied;

END $schema$;
