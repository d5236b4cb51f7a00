package outbox

import (
	"cmp"
	"errors"
	"io/fs"
	"regexp"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// ambiguousURL matches a URL whose password seems to contain an unescaped delimiter. A part of that
// password would become the name of a host or database, and so appear in errors.
var ambiguousURL = regexp.MustCompile(`^postgres(ql)?://[^/@]*:[^@]*[/?#@].*@`)

// ignoredParameters tune libpq's sockets. The driver would send them to the server, which
// rejects them.
var ignoredParameters = []string{
	"keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout", "sslcompression",
}

// addressStart matches the start of a URL or a connection string. The driver would send anything
// else that precedes an equals sign to the server, as the name of a setting.
var addressStart = regexp.MustCompile(`^(postgres(ql)?://|\s*\w+\s*=|$)`)

func poolConfig(address string) (*pgxpool.Config, error) {
	config, err := pgxpool.ParseConfig(address)
	if file, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, fault.New(fault.Invalid, "cannot read a file of the database's settings: %v", file)
	}
	if err != nil || !addressStart.MatchString(address) || ambiguousURL.MatchString(address) {
		// The driver's error quotes the address, and cannot find the password in a malformed one.
		return nil, fault.New(fault.Invalid, "the database's address or one of its parameters is invalid").
			WithRemedy("use postgres://USER:PASSWORD@HOST:PORT/DATABASE, and percent-encode special characters " +
				"in each part, such as %%40 for @")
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
	return config, nil
}
