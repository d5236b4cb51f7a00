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

// statusCodes maps the kinds of faults to codes of gRPC. Programs should use the reason
// instead. gRPC itself may repeat calls that fail with Unavailable, so no error of a write with
// an unknown outcome has that code.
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

// remedies are the defaults for faults without a remedy, by kind.
var remedies = [...]string{
	fault.Internal:       "see the log of the node",
	fault.Invalid:        "correct the request",
	fault.NotFound:       "check the name",
	fault.AlreadyExists:  "use what is there, or another name",
	fault.CompareFailed:  "read again, and decide anew",
	fault.TooLarge:       "split the request",
	fault.NotLeader:      "try again",
	fault.RangeNotFound:  "try again",
	fault.WrongRange:     "try again",
	fault.Restamp:        "try again",
	fault.Locked:         "try again",
	fault.UnknownOutcome: "read what was written before repeating it",
	fault.Unavailable:    "try again, and see `almanac cluster status`",
	fault.Deadline:       "allow more time, and see `almanac cluster status`",
	fault.Busy:           "slow down and try again",
	fault.Compacted:      "read at a newer revision",
	fault.FutureRevision: "use a revision that a read or write returned",
	fault.Corrupt: "see the log of the node: of three, one gets new replicas from the others when it starts " +
		"again, also on an empty data directory",
	fault.WrongCluster:     "check the addresses",
	fault.Uninitialized:    "form a cluster: almanac init",
	fault.Unimplemented:    "run a newer version on every node",
	fault.Stopped:          "ask another node, or wait until this one is back",
	fault.DiskFull:         "free space or add a disk",
	fault.CrossRange:       "run a newer version on every node",
	fault.Conflict:         "read what has changed, and decide anew",
	fault.QuotaExceeded:    "raise the topic's quota, or delete what it no longer needs",
	fault.RateLimited:      "wait as long as it says, and try again",
	fault.Unauthenticated:  "send a token that is valid",
	fault.PermissionDenied: "ask somebody who may administer the cluster",
	fault.ItemRefused:      "look at the event, and decide anew",
}

// remedy returns advice for a fault.
func remedy(f *fault.Error) string {
	if f.Remedy == "" && int(f.Kind) < len(remedies) {
		return remedies[f.Kind]
	}
	return f.Remedy
}

// errorEncoder converts errors to gRPC statuses, and adds routing hints for the client. A nil
// encoder adds no hints; nodes without a cluster use one.
type errorEncoder struct {
	keyspaces interface{ KeyspaceName(base.KeyspaceID) string }
	topics    interface {
		KnownTopic(base.TopicID) catalogue.Topic
	}
	addresses     interface{ ClientAddress(base.NodeID) string }
	accessControl *auth.Authorizer
}

// message converts an error for use inside a message. The text may quote bytes from a client
// that are not UTF-8, so message replaces those. s is nil on a node without a cluster.
func (s *errorEncoder) message(err error) *almanacv1.Error {
	f := apimsg.AsFault(err)
	detail := &almanacv1.ErrorDetail{
		Reason: f.Kind.String(), Remedy: strings.ToValidUTF8(remedy(f), "\uFFFD"), RangeId: uint64(f.Range),
		RetryAfterMs: f.RetryAfterMS,
	}
	var r *itemRejection
	if errors.As(err, &r) {
		detail.Refused = r.item
	}
	// else the ends of ranges are keys, which the caller may not be allowed to read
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

// route converts a descriptor, as far as this node remembers names.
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

// Some of gRPC's clients take only 8 KiB of metadata and lose what an error says if it is longer. A
// status contains its message twice: as text, in which a byte may take three, and with the detail,
// in base64.
const (
	maxMessageBytes = 1 << 10 // of the message, and of the remedy
	maxDetailBytes  = 2 << 10 // of the detail, remedy included
)

// shorten makes an error fit into metadata. The routes in it only save the caller a question, so it
// keeps as many as there is room for.
func shorten(m *almanacv1.Error) {
	d := m.Detail
	m.Message, d.Remedy = truncate(m.Message, maxMessageBytes), truncate(d.Remedy, maxMessageBytes)
	for len(d.Routes) > 0 && proto.Size(d) > maxDetailBytes {
		d.Routes = d.Routes[:len(d.Routes)-1]
	}
}

// truncate returns a text of at most so many bytes. It cuts longer ones between two characters, and
// marks that.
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

// status converts an error into the status of a call. It leaves nil and errors that already are
// a status unchanged.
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

// Status converts an error into the status of a call.
func (s *errorEncoder) Status(_ context.Context, err error) error { return s.status(err) }
