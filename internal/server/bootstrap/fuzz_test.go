package bootstrap

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// The node record is read from the log store.
func FuzzDecodeIdentity(f *testing.F) {
	boot, err := newBootstrap([]base.NodeDescriptor{{Address: "a:1", Peer: "a:2"}, {Address: "b:1", Peer: "b:2"}})
	if err != nil {
		f.Fatal(err)
	}
	f.Add((&Identity{Node: 1, Bootstrap: boot, Founded: true, Known: boot.Nodes}).Encode())
	for _, closed := range []bool{false, true} { // access was on since then, and it was switched off
		f.Add((&Identity{Node: 1, Bootstrap: boot, AccessControl: closed, FormedWithAccessControl: true}).Encode())
		f.Add((&Identity{Node: 1, Bootstrap: boot, AccessControl: closed, AwaitsRestore: true}).Encode())
	}
	f.Fuzz(func(t *testing.T, record []byte) {
		id, err := decodeIdentity(record)
		if err != nil {
			if k := fault.KindOf(err); k != fault.Corrupt && k != fault.Unimplemented {
				t.Errorf("got %v", err)
			}
			return
		}
		_ = id.Bootstrap.Ranges()
		if again := id.Encode(); string(again) != string(record) {
			t.Errorf("%x is %+v, which is encoded as %x", record, id, again)
		}
	})
}

// Bootstrap requests and responses are untrusted input from any process that can reach, or listen
// on, a peer port.
func FuzzDecodeFormation(f *testing.F) {
	n := base.NodeDescriptor{Node: 3, Address: "a:1", Peer: "a:2"}
	f.Add(encode(membership{Node: 3, Bootstrap: catalogue.Bootstrap{Nodes: []base.NodeDescriptor{n}}}))
	f.Add(encode(n))
	f.Add(encode(envelope{Fault: fault.New(fault.WrongCluster, "text").WithRemedy("remedy")}))
	f.Add(encode(envelope{Body: encode(describeReply{Node: n})}))
	f.Add(encode(envelope{Body: encode(membership{Node: 3, Known: []base.NodeDescriptor{n}})}))
	f.Fuzz(func(t *testing.T, body []byte) {
		if req, err := decodeRequest[membership](body); err == nil {
			_ = req.Bootstrap.Check()
		} else if fault.KindOf(err) != fault.Invalid {
			t.Errorf("got %v", err)
		}
		_, _ = decodeRequest[base.NodeDescriptor](body)
		for _, f := range []func() error{
			func() error { _, err := decodeEnvelope[describeReply]("a:1", body); return err },
			func() error { _, err := decodeEnvelope[base.ClusterID]("a:1", body); return err },
			func() error { _, err := decodeEnvelope[membership]("a:1", body); return err },
		} {
			if err := f(); err != nil && err.Error() == "" && fault.KindOf(err) == fault.Corrupt {
				t.Error("an answer that does not parse has no text")
			}
		}
	})
}
