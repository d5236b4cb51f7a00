package outbox

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io/fs"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// poolConfig parses the address of a database. That is usually the application's DATABASE_URL, so
// it may be written for another driver or an ORM.
func poolConfig(address string) (*pgxpool.Config, error) {
	config, err := parseAddress(standardAddress(address))
	if err != nil {
		return nil, err
	}
	config.MaxConnLifetime = min(config.MaxConnLifetime, connectionLifetime)
	conn := config.ConnConfig
	conn.ConnectTimeout = cmp.Or(conn.ConnectTimeout, connectTimeout)
	conn.DefaultQueryExecMode = pgx.QueryExecModeExec // PgBouncer may not keep prepared statements
	conn.RuntimeParams["client_encoding"] = "UTF8"
	conn.RuntimeParams["application_name"] = cmp.Or(conn.RuntimeParams["application_name"], "almanac outbox")
	for _, name := range ignoredParameters {
		delete(conn.RuntimeParams, name)
	}
	if conn.RuntimeParams["gssencmode"] != "require" {
		delete(conn.RuntimeParams, "gssencmode")
	}
	return config, cmp.Or(applyHostAddress(conn), applyTLSVersions(conn))
}

// ignoredParameters tune another driver, and affect neither security nor the choice of the
// database. Our driver would send them to the server, which rejects them.
var ignoredParameters = []string{
	// libpq
	"keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout", "sslcompression",
	"fallback_application_name", "load_balance_hosts",
	// Prisma
	"schema", "pgbouncer", "connection_limit", "pool_timeout", "socket_timeout", "statement_cache_size",
	"max_connection_lifetime", "max_idle_connection_lifetime",
	// node-postgres, Postgres.js and Supabase
	"uselibpqcompat", "query_timeout", "idle_timeout", "prepare", "supa",
	// Django and SQLAlchemy
	"conn_max_age", "conn_health_checks", "atomic_requests", "disable_server_side_cursors",
	"prepared_statement_cache_size", "async_fallback",
	// Rails and Ecto
	"pool", "encoding", "prepared_statements", "reconnect", "timeout", "pool_size",
	// Doctrine and JDBC
	"serverVersion", "charset", "currentSchema", "prepareThreshold", "ApplicationName",
}

// postgresScheme matches the schemes that frameworks use for PostgreSQL.
var postgresScheme = regexp.MustCompile(
	`^(jdbc:)?(postgres|postgresql|postgis|pgsql|psql|timescale|timescalegis|ecto)(\+\w+)?$`)

// sslModes translates the parameters of node-postgres and asyncpg to values of sslmode.
var sslModes = map[string]string{
	"sslmode=no-verify": "require",
	"ssl=no-verify":     "require",
	"ssl=true":          "verify-full",
	"ssl=1":             "verify-full",
	"ssl=0":             "disable",
	"ssl=false":         "disable",
	"ssl=disable":       "disable",
	"ssl=allow":         "allow",
	"ssl=prefer":        "prefer",
	"ssl=require":       "require",
	"ssl=verify-ca":     "verify-ca",
	"ssl=verify-full":   "verify-full",
}

// standardAddress rewrites a URL in libpq's terms. It returns any other address unchanged.
func standardAddress(address string) string {
	scheme, rest, isURL := strings.Cut(address, "://")
	if !isURL || !postgresScheme.MatchString(scheme) {
		return address
	}
	location, query, hasQuery := strings.Cut("postgres://"+rest, "?")
	if !hasQuery {
		return location
	}
	var translated, kept []string
	for parameter := range strings.SplitSeq(query, "&") {
		name, value, _ := strings.Cut(parameter, "=")
		if mode, ok := sslModes[decoded(name)+"="+decoded(value)]; ok {
			translated = append(translated, "sslmode="+mode)
		} else {
			kept = append(kept, parameter)
		}
	}
	// The last value counts, so a translation never overrides an explicit sslmode.
	return location + "?" + strings.Join(slices.Concat(translated, kept), "&")
}

// decoded returns a parameter's name or value as the driver reads it, or "" if it is malformed.
func decoded(text string) string {
	text, _ = url.PathUnescape(strings.TrimSpace(text))
	return text
}

// addressStart matches the start of a URL or a connection string. The driver would send anything
// else that precedes an equals sign to the server, as the name of a setting.
var addressStart = regexp.MustCompile(`^(postgres://|\s*\w+\s*=|$)`)

// ambiguousURL matches a URL whose password seems to contain an unescaped delimiter. A part of that
// password would become the name of a host or database, and so appear in errors.
var ambiguousURL = regexp.MustCompile(`^postgres://[^/@]*:[^@]*[/?#@].*@`)

// parameterName finds the subject of one of the driver's errors.
var parameterName = regexp.MustCompile(
	`\b(port|service|sslmode|sslcert|sslkey|CA|connect_timeout|target_session_attrs|channel_binding|require_auth)\b`)

// parseAddress returns errors that quote no part of the address, except for the name of a file.
// The driver's errors quote all of it, and cannot find the password in a malformed one.
func parseAddress(address string) (*pgxpool.Config, error) {
	if !addressStart.MatchString(address) {
		return nil, fault.New(fault.Invalid, "the database's address does not start with a scheme of PostgreSQL").
			WithRemedy("use postgres://USER:PASSWORD@HOST:PORT/DATABASE, without quotes")
	}
	malformed := fault.New(fault.Invalid, "the database's address or one of its parameters is invalid").
		WithRemedy("use postgres://USER:PASSWORD@HOST:PORT/DATABASE, and percent-encode special characters " +
			"in each part, such as %%40 for @")
	if ambiguousURL.MatchString(address) {
		return nil, malformed
	}
	config, err := pgxpool.ParseConfig(address)
	if err == nil {
		return config, nil
	}
	if file, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, fault.New(fault.Invalid, "cannot read a file of the database's settings: %v", file)
	}
	if e, ok := errors.AsType[*pgconn.ParseConfigError](err); ok {
		e.ConnString = "" // It also names the valid parameters.
		if name := parameterName.FindString(e.Error()); name != "" {
			return nil, errParameter(name)
		}
	}
	return nil, malformed
}

func errParameter(name string) *fault.Error {
	return fault.New(fault.Invalid, "the database's %s is invalid", name).
		WithRemedy("give it a value that psql accepts, in the address or in its PG environment variable")
}

// takeParameter returns a parameter of libpq that the driver lacks, and keeps it from the server.
func takeParameter(conn *pgx.ConnConfig, name string) string {
	value := conn.RuntimeParams[name]
	delete(conn.RuntimeParams, name)
	return value
}

// applyHostAddress implements hostaddr, which replaces the lookup of the host's name.
func applyHostAddress(conn *pgx.ConnConfig) error {
	ip := takeParameter(conn, "hostaddr")
	if ip == "" {
		return nil
	}
	_, err := netip.ParseAddr(ip)
	network, _ := pgconn.NetworkAddress(conn.Host, conn.Port)
	isOtherHost := func(f *pgconn.FallbackConfig) bool { return f.Host != conn.Host }
	if err != nil || network != "tcp" || slices.ContainsFunc(conn.Fallbacks, isOtherHost) {
		return errParameter("hostaddr").WithRemedy("give one host and its IP address, or use only the parameter host")
	}
	conn.LookupFunc = func(context.Context, string) ([]string, error) { return []string{ip}, nil }
	return nil
}

var tlsVersions = map[string]uint16{
	"":        0, // Go's default
	"tlsv1":   tls.VersionTLS10,
	"tlsv1.1": tls.VersionTLS11,
	"tlsv1.2": tls.VersionTLS12,
	"tlsv1.3": tls.VersionTLS13,
}

// applyTLSVersions implements the parameters that limit the version of TLS.
func applyTLSVersions(conn *pgx.ConnConfig) error {
	lowest, ok := tlsVersions[strings.ToLower(takeParameter(conn, "ssl_min_protocol_version"))]
	if !ok {
		return errParameter("ssl_min_protocol_version")
	}
	highest, ok := tlsVersions[strings.ToLower(takeParameter(conn, "ssl_max_protocol_version"))]
	if !ok {
		return errParameter("ssl_max_protocol_version")
	}
	configs := []*tls.Config{conn.TLSConfig}
	for _, fallback := range conn.Fallbacks {
		configs = append(configs, fallback.TLSConfig)
	}
	for _, config := range configs {
		if config != nil {
			config.MinVersion = lowest
			config.MaxVersion = highest
		}
	}
	return nil
}
