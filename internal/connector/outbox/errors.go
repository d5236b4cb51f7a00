package outbox

import (
	"errors"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// These are PostgreSQL's error codes.
const (
	protocolViolation     = "08P01"
	invalidSchemaName     = "3F000"
	insufficientPrivilege = "42501"
	undefinedObject       = "42704"
	undefinedFunction     = "42883"
)

// errorCode returns the code of a server's error, or "". PgBouncer gives all its own errors the
// same code, so only their text shows what PostgreSQL would have returned.
func errorCode(err error) string {
	e, ok := errors.AsType[*pgconn.PgError](err)
	switch {
	case !ok:
		return ""
	case e.Code != protocolViolation:
		return e.Code
	case strings.Contains(e.Message, "unsupported startup parameter"):
		return undefinedObject
	}
	return e.Code
}

// explain names PostgreSQL as the source of an error, and adds a remedy.
func explain(err error) error {
	e := fault.New(fault.Unavailable, "PostgreSQL: %v", err)
	switch errorCode(err) {
	case invalidSchemaName, undefinedFunction:
		return e.WithRemedy("install the outbox: pipe the output of `almanac outbox schema` into psql")
	case insufficientPrivilege:
		return e.WithRemedy(
			`grant this role USAGE on the schema "almanac", and SELECT, INSERT, UPDATE and DELETE on its tables`)
	case undefinedObject:
		return e.WithRemedy("remove that parameter from the database's address; for TLS, use sslmode and sslrootcert")
	}
	return e.WithRemedy("check the database's address and credentials, and that its primary server is running")
}
