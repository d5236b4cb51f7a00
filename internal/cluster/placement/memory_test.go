package placement

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestRequestsForRangesStopAtTheMemoryLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t)
		setMemory := func(mib uint64) {
			in(p, func() bool { p.term.view.Nodes[1].Capacity.MemoryLimit = mib << 20; return true })
		}
		do := func(req wire.PlacementRequest) error {
			p.beat(1)
			_, err := p.do(&req)
			return err
		}
		create := func(name string, partitions uint32) error {
			topic := &wire.CreateTopic{Name: name, Partitions: partitions, IfNotExists: true}
			return do(wire.PlacementRequest{CreateTopic: topic})
		}
		wantKind := func(what string, err error, kind fault.Kind) {
			t.Helper()
			if fault.KindOf(err) != kind {
				t.Fatalf("%s: %v", what, err)
			}
		}

		setMemory(3) // The limit is 1,013 KiB, of which the first two ranges take 32.
		wantKind("a topic that fits", create("wide", 940), 0)
		err := create("next", 8)
		wantKind("one more topic", err, fault.TooLarge)
		if !strings.Contains(err.Error(), "33 % of its --memory") {
			t.Errorf("the error is %v", err)
		}
		keyspace := &wire.CreateKeyspace{Name: "k", Protocol: base.ProtocolRaft}
		wantKind("a keyspace", do(wire.PlacementRequest{CreateKeyspace: keyspace}), fault.TooLarge)
		wantKind("an existing topic", create("wide", 940), 0)

		wantKind("a restored topic", create("a"+catalogue.InterimSuffix, 180), 0)
		wantKind("a second restored topic", create("b"+catalogue.InterimSuffix, 8), fault.TooLarge)
		split := &wire.Split{Key: keys.User(base.DefaultKeyspace, []byte("m"))}
		wantKind("a split", do(wire.PlacementRequest{Split: split}), fault.TooLarge)

		var advised uint64
		_, memory, _ := strings.Cut(fault.As(create("next", 8)).Remedy, "--memory, such as ")
		if _, err := fmt.Sscanf(memory, "%dMiB", &advised); err != nil {
			t.Fatal(err)
		}
		setMemory(advised)
		wantKind("with the advised memory", create("next", 8), 0)

		setMemory(3)
		wantKind("a deletion", do(wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: "wide"}}), 0)
		wantKind("after the deletion", create("last", 8), 0)
	})
}
