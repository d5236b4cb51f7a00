package grpcapi

import (
	"context"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/encoding/protowire"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

const (
	defaultChunkBytes = 256 << 10
	maxChunkBytes     = 4 << 20
)

// Scan implements almanacv1.KVServer.
func (s *kvServer) Scan(r *almanacv1.ScanRequest, stream almanacv1.KV_ScanServer) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	defer context.AfterFunc(s.stopping, func() { cancel(errStopping()) })()
	err := s.scanAll(ctx, r, stream.Send)
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return s.status(err)
}

// scanAll streams the result of a scan. It reads the next chunk while it sends the previous chunk.
func (s *kvServer) scanAll(
	ctx context.Context, r *almanacv1.ScanRequest, send func(*almanacv1.ScanResponse) error,
) error {
	span, err := s.scanSpan(ctx, r)
	if err != nil {
		return err
	}
	revision, err := s.keys.ResolveRevision(ctx, base.Timestamp(r.Revision), span)
	if err != nil {
		return err
	}
	chunk := min(int(r.ChunkBytes), maxChunkBytes)
	if chunk == 0 {
		chunk = defaultChunkBytes
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	// Reserve memory for two chunks, and for the response message that is built from each.
	if err := admitted.Hold(4 * chunk); err != nil {
		return err
	}
	chunks := make(chan scanChunk)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		defer close(chunks)
		o := mvcc.RangeOptions{At: revision, Bytes: int64(chunk), KeysOnly: r.KeysOnly, Reverse: r.Reverse}
		return s.keys.Scan(ctx, span, o, func(at base.Timestamp, kvs []mvcc.KeyValue) error {
			select {
			case chunks <- scanChunk{at, kvs}:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	})
	group.Go(func() error {
		for c := range chunks {
			// A chunk can exceed the target size, because its last key-value pair may be large. If
			// the chunk exceeds the default receive limit of clients, send the last pair in a
			// separate message.
			if last := len(c.kvs) - 1; last > 0 && c.size() > apimsg.DefaultRecvLimit {
				if err := send(scanChunk{c.at, c.kvs[:last]}.response()); err != nil {
					return err
				}
				c.kvs = c.kvs[last:]
			}
			if err := send(c.response()); err != nil {
				return err
			}
		}
		return nil
	})
	return group.Wait()
}

// scanChunk is one part of the result of a scan.
type scanChunk struct {
	at  base.Timestamp
	kvs []mvcc.KeyValue
}

// size returns an upper bound on the encoded size of the chunk's message, in bytes.
func (p scanChunk) size() int {
	size := maxKeyValueOverhead // allowance for the enclosing message
	for i := range p.kvs {
		size += len(p.kvs[i].Key) + len(p.kvs[i].Value) + maxKeyValueOverhead
	}
	return size
}

// response builds the chunk's message. For speed, it encodes the key-value pairs directly and
// attaches the bytes as unknown protobuf fields. The client receives the same bytes as for regular
// fields. Building KeyValue messages for gRPC to encode would take several times as long.
func (p scanChunk) response() *almanacv1.ScanResponse {
	b := make([]byte, 0, p.size())
	for i := range p.kvs {
		b = appendKeyValue(b, 2, &p.kvs[i])
	}
	r := &almanacv1.ScanResponse{Revision: uint64(p.at)}
	r.ProtoReflect().SetUnknown(b)
	return r
}

// maxKeyValueOverhead is the maximum size of an encoded KeyValue without its key and value: seven
// tags, three lengths and four varints.
const maxKeyValueOverhead = 7 + 3*5 + 4*10

// appendKeyValue appends kv to b in protobuf wire format, as the given field of the enclosing
// message.
func appendKeyValue(b []byte, field protowire.Number, kv *mvcc.KeyValue) []byte {
	key := keys.UserKey(kv.Key)
	numbers := [...]uint64{uint64(kv.CreateRevision), uint64(kv.ModRevision), uint64(kv.Version), uint64(kv.Lease)}
	size := 2 + protowire.SizeBytes(len(key)) + protowire.SizeBytes(len(kv.Value))
	for _, n := range numbers {
		size += 1 + protowire.SizeVarint(n)
	}
	b = protowire.AppendTag(b, field, protowire.BytesType)
	b = protowire.AppendVarint(b, uint64(size))
	b = protowire.AppendBytes(protowire.AppendTag(b, 1, protowire.BytesType), key)
	b = protowire.AppendBytes(protowire.AppendTag(b, 2, protowire.BytesType), kv.Value)
	for i, n := range numbers {
		b = protowire.AppendVarint(protowire.AppendTag(b, protowire.Number(3+i), protowire.VarintType), n)
	}
	return b
}

func (s *kvServer) scanSpan(ctx context.Context, r *almanacv1.ScanRequest) (base.Span, error) {
	in, err := s.resolveAt(ctx, r.Keyspace, snapshotOf(r))
	if err != nil {
		return base.Span{}, err
	}
	if r.Revision > uint64(base.MaxTimestamp) {
		return base.Span{}, fault.New(fault.Invalid, "%d is not a valid revision",
			r.Revision).WithRemedy("use a revision that a read or write returned")
	}
	return in.span(scanRange(r))
}

// scanRange returns a range request that selects the same keys as the scan.
func scanRange(r *almanacv1.ScanRequest) *almanacv1.RangeRequest {
	return &almanacv1.RangeRequest{Key: r.GetStart(), End: r.GetEnd(), ToEnd: len(r.GetEnd()) == 0}
}
