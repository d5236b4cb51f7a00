package httpapi

import (
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// httpError is an error with an explicit HTTP status. Other errors get a default status that
// depends on their kind.
type httpError struct {
	status int
	error
}

// Unwrap returns the wrapped error.
func (r httpError) Unwrap() error { return r.error }

// code describes a gRPC status code: its name in the Connect protocol, and the corresponding HTTP
// status.
type code struct {
	name string
	http int
}

// statusCodes maps each gRPC status code to its Connect name and its HTTP status.
var statusCodes = [...]code{
	codes.Canceled:           {"canceled", 499},
	codes.Unknown:            {"unknown", 500},
	codes.InvalidArgument:    {"invalid_argument", 400},
	codes.DeadlineExceeded:   {"deadline_exceeded", 504},
	codes.NotFound:           {"not_found", 404},
	codes.AlreadyExists:      {"already_exists", 409},
	codes.PermissionDenied:   {"permission_denied", 403},
	codes.ResourceExhausted:  {"resource_exhausted", 429},
	codes.FailedPrecondition: {"failed_precondition", 400},
	codes.Aborted:            {"aborted", 409},
	codes.OutOfRange:         {"out_of_range", 400},
	codes.Unimplemented:      {"unimplemented", 501},
	codes.Internal:           {"internal", 500},
	codes.Unavailable:        {"unavailable", 503},
	codes.DataLoss:           {"data_loss", 500},
	codes.Unauthenticated:    {"unauthenticated", 401},
}

// statusOf converts an error into the status that a gRPC client would receive.
func (x *exchange) statusOf(err error) (*status.Status, code) {
	s := status.Convert(x.opts.Status(x.r.Context(), err))
	c := statusCodes[codes.Unknown]
	if int(s.Code()) < len(statusCodes) {
		c = statusCodes[s.Code()]
	}
	if r := (httpError{}); errors.As(err, &r) {
		c.http = r.status
	}
	return s, c
}

// errorFields are the JSON fields that every error has, whatever the kind of request.
type errorFields struct {
	Error        string          `json:"error"`
	Reason       string          `json:"reason"`
	Remedy       string          `json:"remedy"`
	RetryAfterMS int64           `json:"retry_after_ms,omitempty"`
	Refused      json.RawMessage `json:"refused,omitempty"` // an almanacv1.RefusedItem
}

// describe returns the JSON fields of an error. For an error of a rate limit, it also sets the
// header Retry-After.
func (x *exchange) describe(s *status.Status) errorFields {
	f := errorFields{Error: s.Message()}
	for _, d := range s.Details() {
		d, ok := d.(*almanacv1.ErrorDetail)
		if !ok {
			continue
		}
		if f.Reason, f.Remedy = d.GetReason(), d.GetRemedy(); f.Reason == fault.RateLimited.String() {
			f.RetryAfterMS = d.GetRetryAfterMs()
			x.w.Header().Set("Retry-After", strconv.FormatInt((f.RetryAfterMS+999)/1000, 10))
		}
		if item := d.GetRefused(); item != nil {
			f.Refused, _ = protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(item)
		}
	}
	return f
}

// failJSON responds with an error, in the JSON format that the command-line tool also uses.
func (x *exchange) failJSON(err error) {
	line, status := x.errorLine(err)
	x.respond("application/json", status, line)
}

// errorLine encodes an error as one line of JSON. It also returns the HTTP status for the error.
func (x *exchange) errorLine(err error) (line []byte, status int) {
	s, code := x.statusOf(err)
	f := x.describe(s)
	switch f.Reason {
	case fault.CompareFailed.String():
		code.http = http.StatusPreconditionFailed
	case fault.TooLarge.String():
		code.http = http.StatusRequestEntityTooLarge
	}
	line, _ = json.Marshal(f) // cannot fail for these field types
	return append(line, '\n'), code.http
}

// allow returns a 405 error unless the request uses one of the given HTTP methods.
func (x *exchange) allow(methods ...string) error {
	if slices.Contains(methods, x.r.Method) {
		return nil
	}
	list := strings.Join(methods, ", ")
	x.w.Header().Set("Allow", list)
	return httpError{
		http.StatusMethodNotAllowed, fault.New(fault.Invalid, "the method %s is not allowed for this path",
			x.r.Method).WithRemedy("use %s", list),
	}
}
