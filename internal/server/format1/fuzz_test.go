package format1

import (
	"encoding/binary"
	"hash/crc32"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

// sealed puts the checksum before a value of the log store.
func sealed(key, body []byte) []byte {
	table := crc32.MakeTable(crc32.Castagnoli)
	return append(binary.BigEndian.AppendUint32(nil, crc32.Update(crc32.Checksum(key, table), table, body)), body...)
}

const identity = `{"node":1,"bootstrap":{"cluster":[1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16],"nodes":[{"Node":1,"Address":"a:1","Peer":"a:2"}]},"founded":true}`

// The conversion reads all its input from disk, so its decoders must handle arbitrary bytes.
func FuzzDecode(f *testing.F) {
	f.Add([]byte("node/\x01\x01"), []byte(`{"Node":1,"Address":"a:1"}`))
	f.Add([]byte("topic/t"), []byte(`{"id":1,"name":"t","partitions":3,"retention_ms":5,"protocol":"raft"}`))
	f.Add([]byte("range/x"),
		[]byte(`{"Range":1,"Span":{"Start":"AgEB","End":"AgEC"},"Replicas":[{"Node":1,"Replica":1,"Role":1}]}`))
	f.Add([]byte("\x03\x00\x00\x00\x00\x00\x00\x00\x01\x10\x00\x00\x00\x00\x00\x00\x00\x0b"),
		[]byte("\x01\x06\x01\x02"))
	f.Add([]byte("\x01\x01"),
		[]byte("\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"))
	f.Add([]byte("\x01"), []byte(identity))
	f.Add([]byte(nil), []byte("\x01\x01\x0b\x01\x02\x00\x00\x01\x01\x01\x01\x00\x01\x01\x01\x01"))
	f.Fuzz(func(t *testing.T, key, value []byte) {
		decode := func(f func() error) {
			t.Helper()
			var err error
			fuzztest.Bounded(t, len(key)+len(value), func() { err = f() })
			if kind := fault.KindOf(err); err != nil && kind != fault.Corrupt && kind != fault.Unimplemented {
				t.Errorf("got %v", err)
			}
		}
		cluster := base.ClusterID{1}
		decode(func() error { _, err := decodeLogRecord(key, sealed(key, value)); return err })
		decode(func() error { _, err := decodeIdentity(sealed(nodeKey, value)); return err })
		decode(func() error { _, err := decodeState(value, cluster); return err })
		decode(func() error { _, err := decodeDescriptor(value); return err })
		decode(func() error { _, err := decodeRecord(key, append([]byte{0, 0, 1}, value...), cluster); return err })
		decode(func() error { _, err := decodeRecord(key, value, cluster); return err })
		decode(func() error { _, err := decodePolicy(string(key), value); return err })
		decode(func() error { _, err := decodeJSON[base.NodeDescriptor](value); return err })
		decode(func() error { _, err := decodeNextSequence(value); return err })
		decode(func() error { _, err := decodeEvent(key, value); return err })
		decode(func() error { _, err := decodeGroup(key, value); return err })
	})
}

func TestIdentity(t *testing.T) {
	id, err := decodeIdentity(sealed(nodeKey, []byte(identity)))
	if err != nil {
		t.Fatal(err)
	}
	own, ok := id.System.ReplicaOn(1)
	if !ok || own.Instance != id.Instance || id.Instance != 0x0102030405060709 ||
		id.Bootstrap.Nodes[0].Instance != id.Instance {
		t.Errorf("%+v", id)
	}
}
