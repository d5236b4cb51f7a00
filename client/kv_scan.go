package client

import (
	"bytes"
	"context"
	"errors"
	"io"
	"iter"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// ScanOptions are the settings of a scan.
type ScanOptions struct {
	Revision uint64 // the revision to read at; 0 means the current one
	KeysOnly bool
	Reverse  bool // scanAttempt in descending key order
}

// Scan iterates in order over all keys of a span, reading at a single revision. It streams the
// keys, so the span can be arbitrarily large. If a node fails, the scan resumes on another node. If
// the scan itself fails, the iterator yields the error and stops. Only ctx limits the duration;
// Options.Timeout does not apply.
func (kv *KV) Scan(ctx context.Context, span Span, o ScanOptions) iter.Seq2[KeyValue, error] {
	return func(yield func(KeyValue, error) bool) {
		r := &almanacv1.ScanRequest{
			Keyspace:     kv.keyspace,
			Revision:     o.Revision,
			KeysOnly:     o.KeysOnly,
			Reverse:      o.Reverse,
			SameKeyspace: kv.patience == transport.Transactional, // o.Revision is then the transaction's snapshot
		}
		r.Start, r.End = span.bounds()
		a := transport.Call{Pool: kv.c.pool, Patience: kv.patience}
		e := a.Resume(ctx, func(s *transport.Server) (bool, *Error) {
			found, e := scanAttempt(ctx, s, r, yield)
			if found && len(r.End) > 0 && bytes.Compare(r.Start, r.End) >= 0 {
				return true, nil // all keys of the span have arrived, so any later error does not matter
			}
			return found, e
		})
		if e != nil {
			yield(KeyValue{}, e)
		}
	}
}

// scanAttempt makes one attempt at a scan. As keys arrive, it removes them from the span of the
// request r, so that a retry resumes where this attempt stopped. The result `found` is true if any
// keys arrived. The error is nil if the scan reached the end of the span, or if yield returned
// false.
func scanAttempt(
	ctx context.Context, s *transport.Server, r *almanacv1.ScanRequest, yield func(KeyValue, error) bool,
) (found bool, e *Error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := almanacv1.NewKVClient(s.Conn).
		Scan(ctx, r, grpc.ForceCodecV2(chunkCodec{encoding.GetCodecV2("proto")}))
	for c := (chunk{}); err == nil; {
		if err = stream.RecvMsg(&c); err != nil {
			break
		}
		if r.Revision == 0 {
			// Pin the revision and the keyspace. If the keyspace is deleted and recreated, a
			// resumed scan must not continue in the new keyspace.
			r.Revision, r.SameKeyspace = c.revision, true
		}
		// Record the resume point first, because the callback `yield` may modify the keys.
		if n := len(c.kvs); n > 0 {
			found = true
			if last := c.kvs[n-1].Key; r.Reverse {
				r.End = bytes.Clone(last)
			} else {
				r.Start = append(bytes.Clone(last), 0)
			}
		}
		for _, kv := range c.kvs {
			if !yield(kv, nil) {
				return true, nil
			}
		}
	}
	if errors.Is(err, io.EOF) {
		return found, nil
	}
	return found, rpcerr.FromStatus(err)
}

// bounds returns the span's inclusive start and exclusive end. A nil `end` means that the span has
// no upper bound.
func (s Span) bounds() (start, end []byte) {
	switch {
	case s.toEnd:
		return s.key, nil
	case len(s.end) > 0:
		return s.key, s.end
	case !s.prefix:
		return s.key, append(bytes.Clone(s.key), 0)
	}
	for i := len(s.key) - 1; i >= 0; i-- {
		if s.key[i] < 0xff {
			end = bytes.Clone(s.key[:i+1])
			end[i]++
			break
		}
	}
	return s.key, end
}

// chunk is a decoded ScanResponse. Scans use a hand-written codec, because the generic protobuf
// decoder would dominate the client's CPU time.
type chunk struct {
	revision uint64
	kvs      []KeyValue
}

type chunkCodec struct{ encoding.CodecV2 }

// Unmarshal implements encoding.CodecV2. The keys and values that it returns are copies.
func (chunkCodec) Unmarshal(data mem.BufferSlice, v any) error {
	c := v.(*chunk)
	c.revision, c.kvs = 0, c.kvs[:0]
	return eachField(data.Materialize(), func(f field) error {
		switch {
		case f.is(1, protowire.VarintType):
			c.revision = f.number
		case f.is(2, protowire.BytesType):
			kv, err := decodeKeyValue(f.bytes)
			c.kvs = append(c.kvs, kv)
			return err
		}
		return nil
	})
}

func decodeKeyValue(b []byte) (kv KeyValue, err error) {
	err = eachField(b, func(f field) error {
		switch {
		case f.is(1, protowire.BytesType):
			kv.Key = f.bytes
		case f.is(2, protowire.BytesType):
			kv.Value = f.bytes
		case f.is(3, protowire.VarintType):
			kv.CreateRevision = f.number
		case f.is(4, protowire.VarintType):
			kv.ModRevision = f.number
		case f.is(5, protowire.VarintType):
			kv.Version = int64(f.number)
		case f.is(6, protowire.VarintType):
			kv.Lease = int64(f.number)
		}
		return nil
	})
	n := len(kv.Key)
	both := make([]byte, n+len(kv.Value))
	copy(both, kv.Key)
	copy(both[n:], kv.Value)
	kv.Key, kv.Value = both[:n:n], both[n:]
	return kv, err
}

// field is one field of a protobuf message in wire format.
type field struct {
	id     protowire.Number
	kind   protowire.Type
	number uint64 // the value, if kind is VarintType
	bytes  []byte // the value, if kind is BytesType; it aliases the encoded message
}

func (f *field) is(id protowire.Number, kind protowire.Type) bool {
	return f.id == id && f.kind == kind
}

// eachField passes each field of the encoded message b to the callback `found`. It stops at the
// first error.
func eachField(b []byte, found func(field) error) error {
	for len(b) > 0 {
		id, kind, n := protowire.ConsumeTag(b)
		if n < 0 {
			return protowire.ParseError(n)
		}
		b = b[n:]
		f := field{id: id, kind: kind}
		switch kind {
		case protowire.VarintType:
			f.number, n = protowire.ConsumeVarint(b)
		case protowire.BytesType:
			f.bytes, n = protowire.ConsumeBytes(b)
		default:
			n = protowire.ConsumeFieldValue(id, kind, b)
		}
		if n < 0 {
			return protowire.ParseError(n)
		}
		b = b[n:]
		if err := found(f); err != nil {
			return err
		}
	}
	return nil
}
