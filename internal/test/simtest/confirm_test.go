package simtest

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// These tests concern leaders that confirm their leadership without a lease.

// must runs commands of a script, and returns the last one's output.
func (s *script) must(t *testing.T, lines ...string) (output string) {
	t.Helper()
	for _, line := range lines {
		var err error
		if output, err = s.do(t, strings.Fields(line)); err != nil {
			t.Fatalf("%s: %v", line, err)
		}
	}
	return output
}

// begunRequest is the outcome of a request that a node has begun.
type begunRequest struct {
	ended bool
	err   error
}

func (p *begunRequest) end(_ base.Timestamp, err error) { p.ended, p.err = true, err }

// beginReadIndex makes a node ask node 1 for a read index of the keys.
func beginReadIndex(n *node) *begunRequest {
	p := new(begunRequest)
	n.enter(func() {
		request := replica.ReadIndex{Newest: true, Until: n.clock.Mono().Add(time.Minute)}
		n.store.AwaitReadIndex(rangeNamed("keys"), 1, request, p.end)
	})
	return p
}

func TestFollowerAndLeaderConfirmWithoutARound(t *testing.T) {
	s := newScript(0)
	s.must(t, "start nodes=3 seed=2", "lead system,keys n1", "put a=1 via=n1", "run 1s")
	const requests = 50
	n, before := s.w.node(2), s.w.dataMessages+s.w.systemMessages
	for range requests {
		read, fetch := beginReadIndex(n), new(begunRequest)
		n.enter(func() { n.store.Timestamps().FetchTimestamps(1, fetch.end) })
		s.w.runUntil(s.w.mono().Add(time.Second), func() bool { return read.ended && fetch.ended })
		if *read != (begunRequest{ended: true}) || *fetch != (begunRequest{ended: true}) {
			t.Fatalf("the read index: %+v; the timestamp: %+v", read, fetch)
		}
	}
	if sent := s.w.dataMessages + s.w.systemMessages - before; sent >= requests {
		t.Errorf("the replicas have sent %d messages", sent)
	}
}

// The resumed leader finds the request before it learns of its successor, and counts the follower
// toward its quorum. That follower has voted meanwhile.
func TestFollowerDiscardsAReadIndexIfItsTermHasChanged(t *testing.T) {
	s := newScript(0)
	s.must(t, "start nodes=3 seed=2", "lead system n3", "lead keys n1", "put a=1 via=n1", "pause n1")
	read := beginReadIndex(s.w.node(2))
	s.must(t, "run 10ms", "partition n1", "expect leader keys n2,n3", "heal", "resume n1", "run 100ms")
	if fault.KindOf(read.err) != fault.NotLeader {
		t.Errorf("the read index: %+v", read)
	}
}

// Placement confirms its leadership for each heartbeat of a node that has chains, or permissions.
func TestIdleClusterSendsNoMoreThanWithLeases(t *testing.T) {
	sent := func(leases readLeases) int {
		s := newScript(0)
		s.must(t, "start nodes=3 seed=2 protocol=chain leases="+string(leases), "run 5s")
		before := s.w.dataMessages + s.w.systemMessages
		s.must(t, "run 10s")
		return s.w.dataMessages + s.w.systemMessages - before
	}
	if usual, leased := sent(leasesForChains), sent(leasesForAll); usual > leased+leased/50 {
		t.Errorf("the replicas have sent %d messages, and %d with leases", usual, leased)
	}
}
