package rpcerr

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// FromStatus converts a gRPC error to an *Error.
func FromStatus(err error) *Error {
	if err == nil {
		return nil
	}
	if already, ok := errors.AsType[*Error](err); ok {
		return already
	}
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		return FromContext(err)
	}
	st := status.Convert(err)
	for _, d := range st.Details() {
		if detail, ok := d.(*almanacv1.ErrorDetail); ok {
			return withDetail(st.Code(), st.Message(), detail)
		}
	}
	e := withDetail(st.Code(), st.Message(), nil)
	e.cause = err
	if e.ended != nil { // gRPC's message adds no information
		e.Message = FromContext(e.ended).Message
	}
	if e.ended != nil || e.Reason == ReasonUnavailable || e.Reason == ReasonInternal { // no response has arrived
		e.outcome = unknown
	}
	e.Remedy = RemedyOf(e.Reason)
	e.explainTooLarge()
	e.explainProxyLimit()
	return e
}

// RemedyOf returns the suggested action for an error that came from the gRPC library rather than
// from a server.
func RemedyOf(r Reason) string {
	switch r {
	case ReasonUnavailable:
		return RemedyUnreachable
	case ReasonTooLarge:
		return "split the request into smaller ones"
	case ReasonUnimplemented:
		return "if the nodes run an older version than this client, upgrade them first; otherwise check that each " +
			"endpoint is a node's client address"
	}
	return ""
}

// FromProto converts an error that is embedded in a response to an *Error.
func FromProto(p *almanacv1.Error) *Error {
	return withDetail(codes.Code(uint32(p.GetCode())), p.GetMessage(), p.GetDetail())
}

func withDetail(code codes.Code, message string, d *almanacv1.ErrorDetail) *Error {
	e := &Error{
		Reason:  Reason(d.GetReason()),
		Message: message,
		Remedy:  d.GetRemedy(),

		RetryAfter: wire.Duration(d.GetRetryAfterMs()), Refused: refusalFromProto(d.GetRefused()),
		leader: d.GetLeaderAddress(),
	}
	if e.Reason == "" {
		e.Reason = reasonOfCode(code)
	}
	switch e.Reason {
	case ReasonDeadline:
		e.ended = context.DeadlineExceeded
	case ReasonCancelled:
		e.ended = context.Canceled
	case ReasonUnknownOutcome:
		e.outcome = unknown
	}
	return e
}

// reasonOfCode maps a gRPC status code to a Reason. It is used for errors that the gRPC library
// generated, because those carry no error details.
func reasonOfCode(c codes.Code) Reason {
	switch c {
	case codes.Unavailable:
		return ReasonUnavailable
	case codes.DeadlineExceeded:
		return ReasonDeadline
	case codes.Canceled:
		return ReasonCancelled
	case codes.InvalidArgument, codes.OutOfRange:
		return ReasonInvalid
	case codes.NotFound:
		return ReasonNotFound
	case codes.AlreadyExists:
		return ReasonAlreadyExists
	case codes.ResourceExhausted: // a message is larger than its limit
		return ReasonTooLarge
	case codes.Unimplemented:
		return ReasonUnimplemented
	case codes.Unauthenticated:
		return ReasonUnauthenticated
	}
	return ReasonInternal
}

func refusalFromProto(r *almanacv1.RefusedItem) *Refusal {
	if r == nil {
		return nil
	}
	answer := r.GetAnswer()
	for _, kind := range [...]string{"PUBLISH_OUTCOME_", "EVENT_ANSWER_", "ACK_OUTCOME_", "RECORD_OUTCOME_"} {
		answer = strings.TrimPrefix(answer, kind)
	}
	return &Refusal{
		Call:         int(r.GetItem()),
		Event:        int(r.GetEvent()),
		Answer:       strings.ToLower(answer),
		Reason:       Reason(r.GetReason()),
		LastSequence: r.GetLastSequence(),
	}
}

// nodeMessageBytes is the largest message that a node's gRPC server accepts. The server rejects a
// larger message without reading it.
const nodeMessageBytes = 32 << 20

// explainTooLarge rewrites gRPC's error for an oversized request, so that it states the node's
// request limits. The original message is misleading, because it states gRPC's message size limit,
// which is higher.
func (e *Error) explainTooLarge() {
	var size, limit int
	_, err := fmt.Sscanf(e.Message, "grpc: received message larger than max (%d vs. %d)", &size, &limit)
	if err != nil || limit != nodeMessageBytes {
		return
	}
	e.Message = fmt.Sprintf("a request of %d bytes is too large: by default, a node accepts requests of up to 16 MiB "+
		"(--max-batch) and event payloads of up to 4 MiB (--max-payload)", size)
	e.Remedy = "split the request, or store large data elsewhere and send a reference to it"
}

// httpStatusText precedes an HTTP status, which gRPC reports only as text.
const httpStatusText = "HTTP status code received from server: "

// IsFromProxy reports whether a proxy has responded in place of a node. Where a node has responded
// before, that is an outage, whatever the status.
func IsFromProxy(e *Error) bool {
	return e.cause != nil && strings.Contains(e.Message, httpStatusText)
}

// explainProxyLimit rewrites the error for HTTP status 413.
func (e *Error) explainProxyLimit() {
	if !strings.Contains(e.Message, httpStatusText+"413") {
		return
	}
	e.Reason, e.outcome = ReasonTooLarge, rejected
	e.Message = "a proxy in front of the node rejected the request as too large"
	e.Remedy = "remove the proxy's limit for request bodies; in nginx, set client_max_body_size 0"
}

// IsBrokenStream reports whether a stream was lost, for example because a proxy has reset it. gRPC
// reports that as an internal error.
func IsBrokenStream(e *Error) bool { return e.cause != nil && e.Reason == ReasonInternal }
