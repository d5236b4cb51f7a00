package node

import (
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestEtcdTermIgnoresElectionsAfterASeal(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	n := start(t, o)
	put(t, connect(t, n), "k", "v")
	d := etcdStatus{memberOf(n)}.firstReplica().Descriptor
	sealed := make(chan error, 1)
	// No protocol follows this seal, so the replica stays sealed. A restart makes it hold an
	// election.
	memberOf(n).store.Submit(d.Range, &replica.Seal{
		Seal: replication.Seal{To: base.NoProtocol, SpanEpoch: d.SpanEpoch, ConfigEpoch: d.ConfigEpoch},
		Done: func(err error) { sealed <- err },
	})
	if err := <-sealed; err != nil {
		t.Fatal(err)
	}
	sealTerm := etcdStatus{memberOf(n)}.firstReplica().Term
	stop(n)

	s := etcdStatus{memberOf(start(t, o))}
	poll.True(t, "an election after the seal", func() bool {
		v := s.firstReplica()
		return v != nil && v.Next != 0 && v.Term > sealTerm
	})
	status, err := s.Status(t.Context())
	if err != nil || s.Term() != sealTerm || status.Commit.Term != sealTerm {
		t.Errorf("the header has term %d, and the status %d, %v; want %d", s.Term(), status.Commit.Term, err, sealTerm)
	}
}
