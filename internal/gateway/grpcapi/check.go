package grpcapi

import (
	"bytes"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
)

func (l *Limits) checkKey(key []byte) error {
	if len(key) == 0 {
		return fault.New(fault.Invalid, "the key must not be empty").WithRemedy("specify a key")
	}
	return l.checkKeySize(key)
}

func (l *Limits) checkKeySize(key []byte) error {
	if len(key) > l.KeyBytes {
		return fault.New(fault.TooLarge, "a key of %d bytes exceeds the limit of %d bytes", len(key), l.KeyBytes).
			WithRemedy("use a shorter key, and put the rest into the value")
	}
	return nil
}

func (l *Limits) checkBytes(n int) error {
	if n > l.RequestBytes {
		return fault.New(fault.TooLarge, "a request of %d bytes exceeds the limit of %d bytes", n, l.RequestBytes).
			WithRemedy("split it into smaller requests")
	}
	return nil
}

func (l *Limits) checkRequest(r proto.Message) error { return l.checkBytes(proto.Size(r)) }

// spanRequest is a request that selects a span of keys.
type spanRequest interface {
	GetKey() []byte
	GetEnd() []byte
	GetPrefix() bool
	GetToEnd() bool
}

// span validates the key span that a request selects, and returns the span with the keyspace prefix
// added.
func (s space) span(r spanRequest) (base.Span, error) {
	for _, bound := range [...][]byte{r.GetKey(), r.GetEnd()} {
		// To make a span end just after a key, a client appends a zero byte to that key. So allow
		// one extra byte if the bound ends with a zero byte.
		if len(bound) == s.limits.KeyBytes+1 && bound[len(bound)-1] == 0 {
			continue
		}
		if err := s.limits.checkKeySize(bound); err != nil {
			return base.Span{}, err
		}
	}
	in, err := requestSpan(r)
	if err != nil {
		return base.Span{}, err
	}
	if in.IsPoint() {
		return s.point(in.Start), s.limits.checkKeySize(in.Start)
	}
	return keys.UserSpan(s.id, in.Start, in.End), nil
}

// requestSpan returns the span of user keys that a request selects.
func requestSpan(r spanRequest) (base.Span, error) {
	key, end, named := r.GetKey(), r.GetEnd(), 0
	for _, set := range [...]bool{len(end) > 0, r.GetPrefix(), r.GetToEnd()} {
		if set {
			named++
		}
	}
	if named > 1 {
		return base.Span{}, fault.New(fault.Invalid, "the fields end, prefix and to_end are mutually exclusive").
			WithRemedy("set at most one of them")
	}
	switch {
	case r.GetPrefix():
		return base.Span{Start: key, End: base.PrefixEnd(key)}, nil
	case r.GetToEnd():
		return base.Span{Start: key}, nil
	case len(end) > 0:
		if bytes.Compare(end, key) <= 0 {
			return base.Span{}, fault.New(fault.Invalid, "the end of the span must be greater than its first key").
				WithRemedy("swap key and end, or leave end empty to select a single key")
		}
		return base.Span{Start: key, End: end}, nil
	case len(key) == 0:
		return base.Span{}, fault.New(fault.Invalid, "the key must not be empty").
			WithRemedy("specify a key, or set prefix to select all keys")
	}
	return base.PointSpan(key), nil
}

// These constants limit how much staleness a read can ask for. One limit is a duration, and the
// other is a number of versions.
const (
	maxStaleness      = time.Hour
	maxVersionsBehind = 1000
)

// readOptions is a read request that specifies a consistency level and, optionally, the node to
// read from.
type readOptions interface {
	GetConsistency() almanacv1.Consistency
	GetRevision() uint64
	GetMaxStalenessMs() int64
	GetMaxVersionsBehind() uint32
	GetFromNodeId() uint64
	GetExplain() bool
}

// readRequest validates and converts the options of a read. The caller adds the spans to read.
func readRequest(r readOptions) (req wire.ReadRequest, err error) {
	c, revision, staleness, behind := r.GetConsistency(), r.GetRevision(), r.GetMaxStalenessMs(),
		r.GetMaxVersionsBehind()
	if c == almanacv1.Consistency_CONSISTENCY_UNSPECIFIED {
		if c = almanacv1.Consistency_CONSISTENCY_LINEARIZABLE; revision != 0 {
			c = almanacv1.Consistency_CONSISTENCY_AT
		}
	}
	invalid := func(remedy, format string, args ...any) (wire.ReadRequest, error) {
		return wire.ReadRequest{}, fault.New(fault.Invalid, format, args...).WithRemedy("%s", remedy)
	}
	switch {
	case revision != 0 && c != almanacv1.Consistency_CONSISTENCY_AT:
		return invalid("use CONSISTENCY_AT, or leave revision 0",
			"revision is only allowed with CONSISTENCY_AT")
	case staleness != 0 && c != almanacv1.Consistency_CONSISTENCY_BOUNDED:
		return invalid("use CONSISTENCY_BOUNDED, or leave max_staleness_ms 0",
			"max_staleness_ms is only allowed with CONSISTENCY_BOUNDED")
	case behind != 0 && c != almanacv1.Consistency_CONSISTENCY_VERSIONS:
		return invalid("use CONSISTENCY_VERSIONS, or leave max_versions_behind 0",
			"max_versions_behind is only allowed with CONSISTENCY_VERSIONS")
	}
	req = wire.ReadRequest{From: base.NodeID(r.GetFromNodeId()), Explain: r.GetExplain()}
	switch c {
	case almanacv1.Consistency_CONSISTENCY_LINEARIZABLE:
		req.Newest = true
	case almanacv1.Consistency_CONSISTENCY_AT:
		if revision == 0 {
			return invalid("set revision", "a read with CONSISTENCY_AT requires a revision")
		}
		req.At = base.Timestamp(revision)
	case almanacv1.Consistency_CONSISTENCY_LOCAL:
		req.Local = true
	case almanacv1.Consistency_CONSISTENCY_BOUNDED:
		if staleness < 1 || staleness > maxStaleness.Milliseconds() {
			return invalid("use 1 ms to 1 h", "max_staleness_ms %d is out of range", staleness)
		}
		req.Newest, req.Age = true, time.Duration(staleness)*time.Millisecond
	case almanacv1.Consistency_CONSISTENCY_VERSIONS:
		if behind < 1 || behind > maxVersionsBehind {
			return invalid(fmt.Sprintf("use 1 to %d", maxVersionsBehind), "max_versions_behind %d is out of range",
				behind)
		}
		req.Newest, req.Behind = true, behind
	default:
		return invalid("use a value of the Consistency enum", "consistency %d is unknown", c)
	}
	return req, nil
}

// readInfo describes how a read was served. It returns nil unless the request set the field
// `explain`.
func readInfo(req *wire.ReadRequest, i *wire.ReadInfo) *almanacv1.ReadInfo {
	if i == nil {
		return nil
	}
	is := almanacv1.Consistency_CONSISTENCY_LINEARIZABLE
	switch {
	case req.At != 0:
		is = almanacv1.Consistency_CONSISTENCY_AT
	case i.Path == wire.PathClean && i.Behind > 0:
		is = almanacv1.Consistency_CONSISTENCY_VERSIONS
	case i.Path == wire.PathLocal && req.Local:
		is = almanacv1.Consistency_CONSISTENCY_LOCAL
	case i.Path == wire.PathLocal:
		is = almanacv1.Consistency_CONSISTENCY_BOUNDED
	}
	stale := int64(-1)
	if i.Age >= 0 {
		stale = int64((i.Age + time.Millisecond - 1) / time.Millisecond)
	}
	return &almanacv1.ReadInfo{
		NodeId: uint64(i.Node), Path: almanacv1.ReadPath(i.Path), Consistency: is,
		StalenessMs: stale, VersionsBehind: i.Behind, ConfigEpoch: i.Epoch,
	}
}
