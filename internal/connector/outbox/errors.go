package outbox

import (
	"errors"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// These are PostgreSQL's error codes.
const (
	invalidSchemaName     = "3F000"
	undefinedFunction     = "42883"
	insufficientPrivilege = "42501"
)

// explain names PostgreSQL as the source of an error, and adds a remedy.
func explain(err error) error {
	remedy := "check the database's address and credentials, and that its primary server is running"
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		switch e.Code {
		case invalidSchemaName, undefinedFunction:
			remedy = "install the outbox: pipe the output of `almanac outbox schema` into psql"
		case insufficientPrivilege:
			remedy = `grant this role USAGE on the schema "almanac", and SELECT, INSERT, UPDATE and DELETE on its tables`
		}
	}
	return fault.New(fault.Unavailable, "PostgreSQL: %v", err).WithRemedy("%s", remedy)
}
