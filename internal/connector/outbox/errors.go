package outbox

import (
	"context"
	"crypto/x509"
	"errors"
	"net"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// These are PostgreSQL's error codes.
const (
	protocolViolation     = "08P01"
	readOnlyTransaction   = "25006"
	invalidAuthorization  = "28000"
	invalidPassword       = "28P01"
	invalidSchemaName     = "3F000"
	insufficientPrivilege = "42501"
	undefinedObject       = "42704"
	undefinedFunction     = "42883"
	undefinedTable        = "42P01"
)

const (
	readOnlyRemedy = "use the address of the primary server; with several hosts, add target_session_attrs=read-write"
	grantRemedy    = `grant this role USAGE on the schema "almanac", and SELECT, INSERT, UPDATE and DELETE on its tables`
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
	case strings.Contains(e.Message, "authentication failed"), strings.Contains(e.Message, "no such user"):
		return invalidAuthorization
	}
	return e.Code
}

// explain names PostgreSQL as the source of an error, and adds a remedy.
func explain(err error) error {
	if errors.Is(err, context.Canceled) { // The user has interrupted the command.
		return err
	}
	e := fault.New(fault.Unavailable, "PostgreSQL: %v", err)
	if isCertificateError(err) {
		return loginError{e.WithRemedy("check the server's certificate, and TLS parameters such as sslrootcert")}
	}
	// The driver has no type for this error. It is final only if no attempt without TLS follows.
	if strings.HasSuffix(err.Error(), "server refused TLS connection") {
		return e.WithRemedy("enable TLS on the server, or remove the parameter sslmode or ssl that requires it")
	}
	switch errorCode(err) {
	case invalidAuthorization, invalidPassword:
		return loginError{e.WithRemedy("check the role, its password, and the server's rules for authentication")}
	case invalidSchemaName, undefinedFunction:
		return e.WithRemedy("install the outbox: pipe the output of `almanac outbox schema` into psql")
	case insufficientPrivilege:
		return e.WithRemedy(grantRemedy)
	case undefinedTable:
		return e.WithRemedy("update the outbox: as its owner, pipe the output of `almanac outbox schema` into psql")
	case readOnlyTransaction:
		return e.WithRemedy(readOnlyRemedy)
	case undefinedObject:
		return e.WithRemedy("remove that parameter from the database's address; for TLS, use sslmode and sslrootcert")
	}
	return e.WithRemedy("check the database's address and credentials, and that its primary server is running")
}

// isCertificateError reports whether either side has rejected the other in the TLS handshake.
func isCertificateError(err error) bool {
	_, untrusted := errors.AsType[x509.UnknownAuthorityError](err)
	_, invalid := errors.AsType[x509.CertificateInvalidError](err)
	_, otherHost := errors.AsType[x509.HostnameError](err)
	op, ok := errors.AsType[*net.OpError](err)
	serverAlert := ok && op.Op == "remote error"
	return untrusted || invalid || otherHost || serverAlert
}

// loginError means that PostgreSQL is reachable, but a password or a certificate was rejected.
type loginError struct{ error }

func (e loginError) Unwrap() error { return e.error }

// needsNewCredentials reports whether authentication has failed, with PostgreSQL or with Almanac.
func needsNewCredentials(err error) bool {
	_, postgres := errors.AsType[loginError](err)
	return postgres || client.ReasonOf(err) == client.ReasonUnauthenticated
}
