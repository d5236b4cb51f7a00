package grpcapi

import (
	"context"
	"errors"
	"strings"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// statusCodes maps error kinds to gRPC status codes. Several kinds share a code, so clients should
// match on the reason in the error detail instead. gRPC may automatically retry calls that fail
// with Unavailable, so a write with an unknown outcome must never return that code.
var statusCodes = [...]codes.Code{
	fault.Internal: codes.Internal, fault.Invalid: codes.InvalidArgument, fault.NotFound: codes.NotFound,
	fault.AlreadyExists: codes.AlreadyExists, fault.CompareFailed: codes.FailedPrecondition,
	fault.TooLarge: codes.ResourceExhausted, fault.NotLeader: codes.Unavailable,
	fault.RangeNotFound: codes.Unavailable, fault.WrongRange: codes.Unavailable,
	fault.Restamp: codes.Aborted, fault.Locked: codes.Aborted, fault.UnknownOutcome: codes.Unknown,
	fault.Unavailable: codes.Unavailable, fault.Deadline: codes.DeadlineExceeded,
	fault.Busy: codes.ResourceExhausted, fault.Compacted: codes.OutOfRange,
	fault.FutureRevision: codes.OutOfRange, fault.Corrupt: codes.DataLoss,
	fault.WrongCluster: codes.FailedPrecondition, fault.Uninitialized: codes.Unavailable,
	fault.Unimplemented: codes.Unimplemented, fault.Stopped: codes.Unavailable,
	fault.DiskFull: codes.ResourceExhausted, fault.Cancelled: codes.Canceled,
	fault.CrossRange: codes.FailedPrecondition, fault.Conflict: codes.FailedPrecondition,
	fault.QuotaExceeded: codes.ResourceExhausted, fault.RateLimited: codes.ResourceExhausted,
	fault.Unauthenticated: codes.Unauthenticated, fault.PermissionDenied: codes.PermissionDenied,
	fault.ItemRefused: codes.FailedPrecondition,
}

func codeOf(k fault.Kind) codes.Code {
	if int(k) < len(statusCodes) && statusCodes[k] != codes.OK {
		return statusCodes[k]
	}
	return codes.Internal
}

// remedies maps each error kind to its default remedy, which is the action suggested to the user.
// An error can override the default.
var remedies = [...]string{
	fault.Internal:         "check the node's log",
	fault.Invalid:          "correct the request",
	fault.NotFound:         "check the name",
	fault.AlreadyExists:    "use the existing one, or choose another name",
	fault.CompareFailed:    "read the current value, and retry if the change still applies",
	fault.TooLarge:         "split the request",
	fault.NotLeader:        "retry the request",
	fault.RangeNotFound:    "retry the request",
	fault.WrongRange:       "retry the request",
	fault.Restamp:          "retry the request",
	fault.Locked:           "retry the request",
	fault.UnknownOutcome:   "check whether the write took effect before you retry it",
	fault.Unavailable:      "retry the request, and check `almanac cluster status`",
	fault.Deadline:         "use a longer timeout, and check `almanac cluster status`",
	fault.Busy:             "reduce the request rate, and retry",
	fault.Compacted:        "read at a newer revision",
	fault.FutureRevision:   "use a revision that a read or write returned",
	fault.Corrupt:          "check the node's log and `almanac cluster status`",
	fault.WrongCluster:     "check that all addresses belong to the same cluster",
	fault.Uninitialized:    "form a cluster: almanac init",
	fault.Unimplemented:    "upgrade all nodes to a newer version",
	fault.Stopped:          "use another node, or wait until the stopped node has restarted",
	fault.DiskFull:         "free up disk space or add a disk",
	fault.Conflict:         "read the current data, and retry if the change still applies",
	fault.QuotaExceeded:    "raise the topic's quota, or delete events that are no longer needed",
	fault.RateLimited:      "wait for the delay given in the error, and retry",
	fault.Unauthenticated:  "send a valid token",
	fault.PermissionDenied: "ask a cluster administrator for the permission",
	fault.ItemRefused:      "check the event's current state before you retry the transaction",
}

// remedy returns the action to suggest to the user after an error. If f.Remedy is empty, it returns
// the default for that kind of error.
func remedy(f *fault.Error) string {
	if f.Remedy == "" && int(f.Kind) < len(remedies) {
		return remedies[f.Kind]
	}
	return f.Remedy
}

// errorEncoder converts errors to gRPC statuses, and adds routing hints for the client. A nil
// *errorEncoder is valid and adds no hints. A node uses a nil encoder until it joins a cluster.
type errorEncoder struct {
	keyspaces interface{ KeyspaceName(base.KeyspaceID) string }
	topics    interface {
		KnownTopic(base.TopicID) catalogue.Topic
	}
	addresses     interface{ ClientAddress(base.NodeID) string }
	accessControl *auth.Authorizer
}

// message converts an error to a protobuf message that can be embedded in a response. It replaces
// invalid UTF-8, because the error text may quote binary client data. s is nil if the node has not
// joined a cluster.
func (s *errorEncoder) message(err error) *almanacv1.Error {
	f := apimsg.AsFault(err)
	detail := &almanacv1.ErrorDetail{
		Reason: f.Kind.String(), Remedy: strings.ToValidUTF8(remedy(f), "\uFFFD"), RangeId: uint64(f.Range),
		RetryAfterMs: f.RetryAfterMS,
	}
	if r, ok := errors.AsType[*itemRejection](err); ok {
		detail.Refused = r.item
	}
	// Include routes only while access control is disabled, because range boundaries are keys that
	// the caller may not be allowed to read.
	if s != nil && s.accessControl.Open() {
		for i := range f.Routes {
			r := s.route(&f.Routes[i])
			if r.RangeId == detail.RangeId {
				r.Leader = uint64(f.Leader)
			}
			detail.Routes = append(detail.Routes, r)
		}
	}
	if s != nil && f.Leader != 0 {
		detail.LeaderAddress = s.addresses.ClientAddress(f.Leader)
	}
	return &almanacv1.Error{
		Code: int32(codeOf(f.Kind)), Message: strings.ToValidUTF8(f.Error(), "\uFFFD"), Detail: detail,
	}
}

// route converts a range descriptor to a route. It fills in the keyspace or topic name only if this
// node has it cached.
func (s *errorEncoder) route(d *base.RangeDescriptor) *almanacv1.Route {
	r := &almanacv1.Route{RangeId: uint64(d.Range), SpanEpoch: d.SpanEpoch, ConfigEpoch: d.ConfigEpoch}
	if d.Topic != 0 {
		t := s.topics.KnownTopic(d.Topic)
		r.Topic, r.Partitions = t.Name, t.Partitions
		r.Start, r.End = partitionBound(d.Span.Start, &t, d.Topic), partitionBound(d.Span.End, &t, d.Topic)
	} else {
		r.Keyspace = s.keyspaces.KeyspaceName(d.Keyspace)
		r.Start, r.End = keyBound(d.Span.Start, d.Keyspace), keyBound(d.Span.End, d.Keyspace)
	}
	for _, replica := range d.Replicas {
		r.Replicas = append(r.Replicas, uint64(replica.Node))
	}
	return r
}

// These limits keep an encoded gRPC status below 8 KiB. Some gRPC clients accept only 8 KiB of
// metadata, and lose the details of a larger error.
//
// The limits have to be much lower than 8 KiB, because a status carries its message twice. One copy
// is percent-encoded, which can triple its size. The other copy is base64-encoded, together with
// the error detail.
const (
	maxMessageBytes = 1 << 10 // applies to the message and to the remedy separately
	maxDetailBytes  = 2 << 10 // applies to the whole detail, including the remedy
)

// shorten truncates an error so that it fits into gRPC metadata. It drops any routing hints that do
// not fit, because they only save the client a lookup.
func shorten(m *almanacv1.Error) {
	d := m.Detail
	m.Message, d.Remedy = truncate(m.Message, maxMessageBytes), truncate(d.Remedy, maxMessageBytes)
	for len(d.Routes) > 0 && proto.Size(d) > maxDetailBytes {
		d.Routes = d.Routes[:len(d.Routes)-1]
	}
}

// truncate limits text to the given number of bytes. It shortens longer text at a character
// boundary and ends it with "...".
func truncate(text string, bytes int) string {
	const mark = "..."
	if len(text) <= bytes {
		return text
	}
	end := bytes - len(mark)
	for end > 0 && !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end] + mark
}

// status converts an error to a gRPC status error. If err is nil or is already a status error, it
// is returned unchanged.
func (s *errorEncoder) status(err error) error {
	if err == nil {
		return nil
	}
	var f *fault.Error
	if _, ok := status.FromError(err); ok && !errors.As(err, &f) {
		return err
	}
	m := s.message(err)
	shorten(m)
	st, detailErr := status.New(codes.Code(uint32(m.Code)), m.Message).WithDetails(m.Detail)
	if detailErr != nil {
		return status.Error(codes.Internal, m.Message)
	}
	return st.Err()
}

// Status converts an error to a gRPC status error.
func (s *errorEncoder) Status(_ context.Context, err error) error { return s.status(err) }
