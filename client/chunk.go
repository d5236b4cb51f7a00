package client

import (
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
)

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
