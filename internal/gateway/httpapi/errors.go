package httpapi

import (
	"errors"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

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

// retryAfter returns the delay in an error of a rate limit, or 0 for other errors. It also sets the
// header Retry-After.
func (x *exchange) retryAfter(s *status.Status) (ms int64) {
	for _, d := range s.Details() {
		if d, ok := d.(*almanacv1.ErrorDetail); ok && d.GetReason() == fault.RateLimited.String() {
			ms = d.GetRetryAfterMs()
			x.w.Header().Set("Retry-After", strconv.FormatInt((ms+999)/1000, 10))
		}
	}
	return ms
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
