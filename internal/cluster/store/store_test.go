package store

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestSingleNode(t *testing.T) {
	t.Cleanup(func() { leaktest.None(t) })
	c := newCluster(t, 1, nil)
	c.found()
	m := c.members[0]
	first := c.put("a", "1")
	if second := c.put("a", "2"); second <= first {
		t.Errorf("stamps %v, then %v", first, second)
	}
	m.wants("a", "2")
	m.wants("b", "")
	reply, err := m.store.ReadLocal(nil, base.DefaultRange, []wire.Read{{Span: base.PointSpan(key("a"))}}, first)
	if err != nil || string(reply.Results[0].KVs[0].Value) != "1" {
		t.Errorf("at the first stamp: %+v, %v", reply, err)
	}
	_, err = m.store.ReadLocal(nil, base.DefaultRange,
		[]wire.Read{{Span: base.PointSpan(keys.User(base.SystemKeyspace, nil))}}, 0)
	if fault.KindOf(err) != fault.WrongRange {
		t.Errorf("another range's key: %v", err)
	}
	if _, err = m.store.ReadLocal(nil, 7, nil, 0); fault.KindOf(err) != fault.RangeNotFound {
		t.Errorf("another node's range: %v", err)
	}
}

func TestThreeNodes(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	last := base.Timestamp(0)
	for i := range 20 {
		stamp := c.put(fmt.Sprint("k", i%5), fmt.Sprint(i))
		if stamp <= last {
			t.Fatalf("stamp %v after %v", stamp, last)
		}
		last = stamp
		// Every replica serves what was acknowledged.
		c.members[i%3].wants(fmt.Sprint("k", i%5), fmt.Sprint(i))
	}
	leader := c.leader(base.DefaultRange)
	for _, m := range c.members {
		if m == leader {
			continue
		}
		poll.True(t, "word of the leader", func() bool {
			return m.store.Replica(base.DefaultRange).Leader == leader.id
		})
		_, err := m.propose("x", "y", time.Second)
		if f := fault.As(err); f == nil || f.Kind != fault.NotLeader || f.Leader != leader.id ||
			f.Range != base.DefaultRange {
			t.Errorf("a follower answers %+v", f)
		}
		// The same over the wire, leader's hint included.
		_, err = await(t, func(done func([]byte, error)) {
			leader.peers.Call(m.id, wire.MethodPropose, base.DefaultRange, putEnvelope(t, "x", "y"), time.Second, done)
		})
		if f := fault.As(err); f == nil || f.Kind != fault.NotLeader || f.Leader != leader.id {
			t.Errorf("a follower answers its caller %+v", f)
		}
		body, err := await(t, func(done func([]byte, error)) {
			m.peers.Call(leader.id, wire.MethodPropose, base.DefaultRange, putEnvelope(t, "x", fmt.Sprint(m.id)),
				5*time.Second, done)
		})
		if err != nil {
			t.Fatal(err)
		}
		if res, err := command.DecodeResult(body); err != nil || res.Rejection != nil || res.Timestamp <= last {
			t.Errorf("%+v, %v", res, err)
		}
		m.wants("x", fmt.Sprint(m.id))
	}
}

// A malformed command must not reach the log, where it would stop every replica.
func TestCorruptCommandIsRejected(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	env := putEnvelope(t, "a", "1")
	for _, body := range [][]byte{nil, {1, 2, 3}, env[:len(env)-1]} {
		_, err := await(t, func(done func([]byte, error)) {
			c.members[0].peers.Call(1, wire.MethodPropose, base.DefaultRange, body, time.Second, done)
		})
		if fault.KindOf(err) != fault.Corrupt {
			t.Errorf("%x: %v", body, err)
		}
	}
}

// All nodes get timestamps from one oracle, and each fetch begins after it was requested.
func TestTimestampsRiseAndAreNeverGivenTwice(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.leader(base.SystemRange)
	var mu sync.Mutex
	taken := make(map[base.Timestamp]bool)
	var wg sync.WaitGroup
	for _, m := range c.members {
		for range 4 {
			wg.Go(func() {
				last := base.Timestamp(0)
				for n := 1; n <= 20; n++ {
					first := m.stamps(n)
					mu.Lock()
					for i := range n {
						if taken[first+base.Timestamp(i)] {
							t.Errorf("%v was given twice", first)
						}
						taken[first+base.Timestamp(i)] = true
					}
					mu.Unlock()
					if first <= last {
						t.Errorf("%v after %v", first, last)
					}
					last = first + base.Timestamp(n-1)
				}
			})
		}
	}
	wg.Wait()
	if _, _, ok := c.members[2].store.Timestamps().OracleAnchor(); !ok {
		t.Error("no anchor after so many")
	}
}

func TestRestartRecovers(t *testing.T) {
	t.Parallel()
	for _, how := range []string{"close", "crash", "crash after a flush"} {
		t.Run(how, func(t *testing.T) {
			c := newCluster(t, 3, nil)
			c.found()
			for i := range 10 {
				c.put(fmt.Sprint("k", i), fmt.Sprint(i))
			}
			for _, m := range c.members {
				switch how {
				case "close":
					m.stop()
				case "crash after a flush":
					if err := m.state.Flush(); err != nil {
						t.Fatal(err)
					}
				}
			}
			if how != "close" {
				stamp := c.put("k5", "last")
				for _, m := range c.members {
					m.crash()
				}
				defer func() {
					if again := c.put("k5", "new"); again <= stamp {
						t.Errorf("stamp %v after the crash, %v before", again, stamp)
					}
				}()
			}
			for _, m := range c.members {
				m.start()
			}
			c.leader(base.DefaultRange)
			for _, m := range c.members {
				m.wants("k9", "9")
				if how != "close" {
					m.wants("k5", "last")
				}
			}
		})
	}
}

// One node at a time loses power while writes continue. No acknowledged write is lost.
func TestRollingCrashesLoseNoAcknowledgedWrite(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.found()
	for i := range 6 {
		m := c.members[i%3]
		c.put("a", fmt.Sprint("before ", i))
		m.crash()
		c.put("b", fmt.Sprint("without ", i))
		m.start()
		m.wants("a", fmt.Sprint("before ", i))
		m.wants("b", fmt.Sprint("without ", i))
	}
}

func TestRemoveReplica(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.put("a", "1")
	m := c.members[0]
	d := *m.store.Replica(base.DefaultRange).Descriptor
	if err := m.store.RemoveReplica(base.DefaultRange, 9); err != nil || m.store.Replica(base.DefaultRange) == nil {
		t.Fatalf("removed by another replica's id: %v", err)
	}
	if err := m.store.RemoveReplica(base.DefaultRange, 1); err != nil {
		t.Fatal(err)
	}
	gone := func() {
		t.Helper()
		if m.store.Replica(base.DefaultRange) != nil {
			t.Error("the replica is still here")
		}
		if _, err := m.propose("a", "2", time.Second); fault.KindOf(err) != fault.RangeNotFound {
			t.Errorf("a write got %v", err)
		}
		lower, upper := keys.FamilySpan(keys.FamilyVersion, d.Span)
		if n, err := m.state.DiskUsage(lower, upper); n != 0 || err != nil {
			t.Errorf("%d bytes are left, %v", n, err)
		}
		if _, ok, _ := m.state.Get(keys.RangeState(base.DefaultRange)); ok {
			t.Error("the state record is left")
		}
		if fault.KindOf(m.store.CreateReplica(d, base.MaxTimestamp)) != fault.Invalid {
			t.Error("a removed replica was made again")
		}
	}
	gone()
	if err := m.store.RemoveReplica(base.DefaultRange, 1); err != nil {
		t.Errorf("removed again: %v", err)
	}
	m.crash()
	m.start()
	gone()
	// The range itself may come back, as another replica.
	d.Replicas[0].Replica = 2
	if err := m.store.CreateReplica(d, base.MaxTimestamp); err != nil {
		t.Fatal(err)
	}
	m.wants("a", "")
	c.put("a", "3")
}

// A tombstone may be deleted once its range has left the catalogue. Older create requests are
// rejected from then on.
func TestForgetRejectsOlderCreateRequests(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.put("a", "1")
	m := c.members[0]
	d := *m.store.Replica(base.DefaultRange).Descriptor
	list := []wire.ReplicaRemove{{Range: base.DefaultRange, Replica: 1}}
	removed := func(want int) {
		t.Helper()
		if got, err := m.store.Removed(10); err != nil || len(got) != want {
			t.Fatalf("remembers %v, %v", got, err)
		}
	}
	if err := m.store.Forget(list, 100); err != nil || m.store.CreateReplica(d, 1) != nil {
		t.Fatalf("what is here was forgotten: %v", err)
	}
	if err := m.store.RemoveReplica(base.DefaultRange, 1); err != nil {
		t.Fatal(err)
	}
	removed(1)
	if err := m.store.Forget(list, 100); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		removed(0)
		if err := m.store.CreateReplica(d, 99); fault.KindOf(err) != fault.Invalid {
			t.Fatalf("an order from before the removal: %v", err)
		}
		m.crash()
		m.start()
	}
	d.Range = 7 // one that is new
	if err := m.store.CreateReplica(d, 100); err != nil {
		t.Error(err)
	}
}

// Tombstones of ranges that still exist are kept. They must not prevent those of dropped ranges
// from being reported.
func TestRemovedListsTombstonesRoundRobin(t *testing.T) {
	c := newCluster(t, 1, nil)
	s, named := c.members[0].store, make(map[base.RangeID]int)
	for r := range base.RangeID(10) {
		if err := s.RemoveReplica(100+r, 1); err != nil {
			t.Fatal(err)
		}
	}
	for range 5 {
		list, err := s.Removed(4)
		if err != nil || len(list) != 4 {
			t.Fatalf("%v, %v", list, err)
		}
		for _, r := range list {
			named[r.Range]++
		}
	}
	for r := range base.RangeID(10) {
		if named[100+r] != 2 {
			t.Errorf("the removal from range %d was named %d times, not twice", 100+r, named[100+r])
		}
	}
}

// Recovery finishes a removal that a crash interrupted (S3).
func TestRecoveryFinishesInterruptedRemoval(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.put("a", "1")
	m := c.members[0]
	m.stop()
	logs, err := logstore.Open(m.log)
	if err != nil {
		t.Fatal(err)
	}
	b := logs.NewBatch()
	b.SetTombstone(logstore.Tombstone{Range: base.DefaultRange, Replica: 1})
	if err := b.Commit(true); err != nil {
		t.Fatal(err)
	}
	m.start()
	if m.store.Replica(base.DefaultRange) != nil || m.store.Replica(base.SystemRange) == nil {
		t.Error("the wrong replicas came back")
	}
	lower, upper := keys.FamilySpan(keys.FamilyVersion, keys.KeyspaceSpan(base.DefaultKeyspace))
	if n, _ := m.state.DiskUsage(lower, upper); n != 0 {
		t.Errorf("%d bytes are left", n)
	}
}

func TestCreateReplica(t *testing.T) {
	c := newCluster(t, 1, nil)
	m := c.members[0]
	d := descriptor(base.DefaultRange, base.DefaultKeyspace, 1)
	elsewhere := descriptor(base.DefaultRange, base.DefaultKeyspace, 2)
	if err := m.store.CreateReplica(elsewhere, base.MaxTimestamp); fault.KindOf(err) != fault.Invalid {
		t.Errorf("another node's replica: %v", err)
	}
	chain := d
	chain.Protocol = base.ProtocolChain
	chain.Range = 77
	if err := m.store.CreateReplica(chain, base.MaxTimestamp); fault.KindOf(err) != fault.Unimplemented {
		t.Errorf("a chain: %v", err)
	}
	for range 2 { // the second changes nothing
		if err := m.store.CreateReplica(d, base.MaxTimestamp); err != nil {
			t.Fatal(err)
		}
	}
	// It is durable at once, from the log store alone.
	m.crash()
	m.start()
	if m.store.Replica(base.DefaultRange) == nil {
		t.Fatal("a created replica did not survive a crash")
	}
	ids := []base.RangeID{}
	for _, v := range m.store.Replicas() {
		ids = append(ids, v.Descriptor.Range)
	}
	if !slices.Equal(ids, []base.RangeID{base.DefaultRange}) {
		t.Errorf("ranges %v came back", ids)
	}
}

// leaveBehind cuts off a follower of all ranges until the log of the default range does not hold
// any more what it missed.
func (c *cluster) leaveBehind(meanwhile func()) *member {
	c.t.Helper()
	leader := c.leader(base.DefaultRange)
	var late *member
	for _, m := range c.members { // not the oracle's node, which every write needs
		if m != leader && m != c.leader(base.SystemRange) {
			late = m
		}
	}
	c.isolate(late.id, true)
	missed := late.store.Replica(base.DefaultRange).Last
	meanwhile()
	poll.True(c.t, "a truncated log", func() bool {
		l := c.leader(base.DefaultRange)
		if err := l.state.Flush(); err != nil {
			c.t.Fatal(err)
		}
		c.put("a", "and more")
		first := make(chan uint64, 1) // logs are their worker's
		l.store.worker(base.DefaultRange).Do(func(*scheduler.Worker) {
			first <- l.store.opts.Log.Log(base.DefaultRange).First()
		})
		return <-first > missed+1
	})
	return late
}

// A follower that missed more than the log still holds gets a snapshot.
func TestSnapshotToALaggingFollower(t *testing.T) {
	c := newCluster(t, 3, func(o *Options) { o.KeepEntries = 8 })
	c.found()
	c.put("early", "1")
	late := c.leaveBehind(func() {
		for i := range 60 {
			c.put(fmt.Sprint("k", i), fmt.Sprint(i))
		}
	})
	c.isolate(late.id, false)
	poll.True(t, "a follower that caught up", func() bool {
		v, l := late.store.Replica(base.DefaultRange), c.leader(base.DefaultRange).store.Replica(base.DefaultRange)
		return v.Applied.Index >= l.Applied.Index
	})
	late.wants("early", "1")
	late.wants("k59", "59")
	// What it got is durable, and it goes on from there.
	late.crash()
	late.start()
	late.wants("k30", "30")
	c.put("after", "2")
	late.wants("after", "2")
}

// An error reports an unknown outcome only if the write may have been appended to a log.
func TestDefiniteAndUnknownOutcomes(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "1")
	leader := c.leader(base.DefaultRange)
	if _, err := leader.propose("a", "2", -time.Second); err != nil && fault.KindOf(err) == fault.Internal {
		t.Errorf("%v", err)
	}
	c.put("a", "3")
	leader = c.leader(base.DefaultRange)
	oracle := c.leader(base.SystemRange)
	c.isolate(leader.id, true)
	_, err := leader.propose("a", "4", 60*time.Millisecond)
	switch kind := fault.KindOf(err); {
	case leader != oracle && kind != fault.Deadline && kind != fault.NotLeader:
		t.Errorf("without a timestamp nothing was appended, and the error is %v", err)
	case leader == oracle && kind != fault.UnknownOutcome && kind != fault.Deadline && kind != fault.NotLeader:
		t.Errorf("%v", err)
	}
	c.isolate(leader.id, false)
	got := "3"
	if fault.KindOf(err) == fault.UnknownOutcome {
		return
	}
	c.leader(base.SystemRange)
	c.leader(base.DefaultRange)
	for _, m := range c.members {
		m.wants("a", got) // a definite no stays one
	}
}

// A leader that is partitioned after appending a write cannot know its outcome.
func TestAppendedAndNotCommittedIsUnknown(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	c.create(descriptor(base.SystemRange, base.SystemKeyspace, 1))
	c.create(descriptor(base.DefaultRange, base.DefaultKeyspace, 1, 2))
	poll.True(t, "a put at node 1", func() bool {
		_, err := c.members[0].propose("a", "1", patience)
		return err == nil
	})
	c.isolate(2, true)
	// The oracle is on this node alone, so the write gets its stamp and is appended.
	_, err := c.members[0].propose("a", "2", 60*time.Millisecond)
	if fault.KindOf(err) != fault.UnknownOutcome {
		t.Errorf("%v", err)
	}
	// A read that can't be confirmed gives no answer at all.
	_, err = await(t, func(done func(wire.ReadIndexReply, error)) {
		s := c.members[0].store
		s.Submit(base.DefaultRange, &replica.ReadIndex{
			Apply: true, Until: s.Clock().Mono().Add(300 * time.Millisecond), Done: done,
		})
	})
	if k := fault.KindOf(err); k != fault.Deadline && k != fault.NotLeader {
		t.Errorf("a read without a majority: %v", err)
	}
	c.isolate(2, false)
	c.put("b", "1")
}

// Close fails pending writes: appended ones with an unknown outcome, and the others with a definite
// error.
func TestCloseFailsPendingWrites(t *testing.T) {
	c := newCluster(t, 2, nil)
	c.create(descriptor(base.SystemRange, base.SystemKeyspace, 1))
	c.create(descriptor(base.DefaultRange, base.DefaultKeyspace, 1, 2))
	poll.True(t, "a put at node 1", func() bool {
		_, err := c.members[0].propose("a", "1", patience)
		return err == nil
	})
	c.isolate(2, true)
	m := c.members[0]
	last := m.store.Replica(base.DefaultRange).Last
	errs := make(chan error, 2)
	for range 2 {
		m.store.Propose(0, base.DefaultRange, putEnvelope(t, "a", "2"), 0, func(_ command.Result, err error) {
			errs <- err
		})
	}
	poll.True(t, "two appended writes", func() bool { return m.store.Replica(base.DefaultRange).Last == last+2 })
	m.stop()
	for range 2 {
		if err := <-errs; fault.KindOf(err) != fault.UnknownOutcome {
			t.Errorf("%v", err)
		}
	}
}

// The oracle starts without waiting for a voter that cannot be reached, however long it would wait
// for one that is merely unresponsive.
func TestT2TheOracleDoesNotWaitForTheDead(t *testing.T) {
	c := newCluster(t, 3, func(o *Options) { o.Oracle.Election = 4 * patience })
	c.members[2].stop()
	d := descriptor(base.SystemRange, base.SystemKeyspace, c.ids()...)
	for _, m := range c.members[:2] {
		if err := m.store.CreateReplica(d, base.MaxTimestamp); err != nil {
			t.Fatal(err)
		}
	}
	c.members[0].stamps(1)
}

// A router passes Busy on to its client, but retries Stopped on another node.
func TestClosedStoreRejectsRequestsAsStopped(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	s := c.leader(base.DefaultRange).store
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if err := s.Post(base.DefaultRange, replica.Wake{}); fault.KindOf(err) != fault.Stopped {
		t.Errorf("got %v", err)
	}
}
