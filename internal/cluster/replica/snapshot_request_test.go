package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A replica that has never had state gets a snapshot from any replica that it asks. A replica that
// was lost with its node's stores gets none, because it has forgotten its votes and
// acknowledgements.
func TestSnapshotRequestIsServedOnlyForCurrentInstance(t *testing.T) {
	g := newRig(t, userRange)
	ask := func(of base.ReplicaID, instance base.InstanceID) (err error) {
		done := 0
		g.turn(&SnapshotRequest{SnapshotRequest: wire.SnapshotRequest{Replica: of, Instance: instance},
			Done: func(e error) {
				done++
				err = e
			}})
		if done != 1 {
			t.Errorf("replica %d got %d answers", of, done)
		}
		return err
	}
	for _, x := range []struct {
		of       base.ReplicaID
		instance base.InstanceID
	}{{101, 0}, {7, 0}, {102, 5}} {
		if err := ask(x.of, x.instance); fault.KindOf(err) != fault.Invalid || len(g.env.sent) != 0 {
			t.Errorf("%+v: %v, sent %d", x, err, len(g.env.sent))
		}
	}
	if err := ask(102, 0); err != nil || len(g.env.sent) != 1 || g.env.sent[0].To != 102 ||
		g.env.sent[0].Snapshot.Mark != g.r.state.Applied {
		t.Errorf("%v, sent %+v", err, g.env.sent)
	}
	if err := ask(103, 0); fault.KindOf(err) != fault.Busy || len(g.env.sent) != 1 {
		t.Errorf("two snapshots at once: %v, sent %d", err, len(g.env.sent))
	}
}
