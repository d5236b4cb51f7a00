package diagnosis

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// HeldLocks lists transaction locks in the cluster, with the state of their transactions.
type HeldLocks struct {
	List         []HeldLock // oldest first
	Total        uint64
	Unresponsive []base.NodeID // nodes that did not respond, and whose locks are therefore missing
}

// HeldLock describes one transaction lock, with its age and the state of its transaction. The state
// comes from the transaction's primary range, which decides whether the transaction commits.
type HeldLock struct {
	wire.Lock
	Held         time.Duration
	PrimaryRange base.RangeID // 0 if the keyspace of the transaction's primary key was deleted
	State        string
	// WaitsFor lists the transaction's ranges that did not respond to a status query. It is set
	// only if the lock is at least oldLockAge old.
	WaitsFor []base.RangeID
}

// Locks queries all live nodes for the locks that match req. It then looks up the state of the
// transactions that hold those locks.
func (s *Inspector) Locks(
	ctx context.Context, nodes []wire.NodeReport, req *wire.LocksRequest,
) (*HeldLocks, error) {
	responses, unresponsive := queryNodes(nodes, func(n base.NodeID) (*wire.Locks, error) {
		return s.Node.Locks(ctx, n, req)
	})
	found, list := &HeldLocks{Unresponsive: unresponsive}, []wire.Lock(nil)
	for _, x := range responses {
		list, found.Total = append(list, x.List...), found.Total+x.Total
	}
	prober := txnProber{s: s, ctx: ctx, nodes: nodes}
	now := s.Node.OracleTime()
	for _, l := range wire.Oldest(list, int(req.Limit)) {
		prober.add(l.Attempt, l.Primary)
		found.List = append(found.List,
			HeldLock{Lock: l, Held: max(0, time.Duration(now-l.At.Millis())*time.Millisecond)})
	}
	prober.flush()
	for i := range found.List {
		l := &found.List[i]
		for _, part := range prober.result(l.Attempt, l.Primary).Parts {
			if l.Held >= oldLockAge {
				prober.add(l.Attempt, part.First)
			}
		}
	}
	prober.flush()
	for i := range found.List {
		if err := prober.explain(&found.List[i]); err != nil {
			return nil, err
		}
	}
	return found, nil
}

// queryNodes queries all live nodes in parallel. It returns the responses, and the sorted IDs of
// the nodes whose query failed.
func queryNodes[T any](
	nodes []wire.NodeReport, query func(base.NodeID) (*T, error),
) (responses []*T, unresponsive []base.NodeID) {
	var mu sync.Mutex
	var wg sync.WaitGroup
	for i := range nodes {
		if !nodes[i].Alive {
			continue
		}
		wg.Go(func() {
			resp, err := query(nodes[i].Node.Node)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				unresponsive = append(unresponsive, nodes[i].Node.Node)
				return
			}
			responses = append(responses, resp)
		})
	}
	wg.Wait()
	slices.Sort(unresponsive)
	return responses, unresponsive
}

// txnProber fetches transaction records from ranges. It batches the lookups and caches their
// results.
type txnProber struct {
	s      *Inspector
	ctx    context.Context
	nodes  []wire.NodeReport
	queued []twophase.Probe
	known  map[string]wire.Part // results by probeKey; a result has Range 0 if the lookup got no response
}

func probeKey(of base.Attempt, anchor []byte) string { return fmt.Sprintf("%x %s", of.Random, anchor) }

func (k *txnProber) result(of base.Attempt, anchor []byte) wire.Part {
	return k.known[probeKey(of, anchor)]
}

// add queues a lookup for the next flush. It ignores lookups that have been requested before.
func (k *txnProber) add(of base.Attempt, anchor []byte) {
	if k.known == nil {
		k.known = make(map[string]wire.Part)
	}
	if _, ok := k.known[probeKey(of, anchor)]; !ok {
		k.known[probeKey(of, anchor)] = wire.Part{}
		k.queued = append(k.queued, twophase.Probe{Attempt: of, Anchor: anchor})
	}
}

func (k *txnProber) flush() {
	if len(k.queued) == 0 {
		return
	}
	responses, _ := queryNodes(k.nodes, func(n base.NodeID) (*wire.Parts, error) {
		return k.s.Node.Parts(k.ctx, n, &wire.PartsRequest{Parts: k.queued})
	})
	for _, x := range responses {
		for i := range apimsg.First(x.List, uint32(len(k.queued))) {
			if x.List[i].Range != 0 {
				k.known[probeKey(k.queued[i].Attempt, k.queued[i].Anchor)] = x.List[i]
			}
		}
	}
	k.queued = nil
}

// explain sets l.State to the state of the transaction that holds the lock. It takes that state
// from the transaction's primary range. If the lock is at least oldLockAge old, explain also lists
// the transaction's ranges that did not respond.
func (k *txnProber) explain(l *HeldLock) error {
	primary := k.result(l.Attempt, l.Primary)
	l.PrimaryRange, l.State = primary.Range,
		[...]string{"beginning", "prepared", "committed", "aborted"}[min(primary.State, twophase.Aborted)]
	if primary.Range == 0 {
		d, err := k.s.Catalogue.RangeAt(k.ctx, l.Primary)
		if err != nil {
			return err
		}
		if l.PrimaryRange, l.State = d.Range, "unknown"; d.Range != 0 && l.Held >= oldLockAge {
			l.WaitsFor = append(l.WaitsFor, d.Range)
		}
	}
	for _, part := range primary.Parts {
		if l.Held < oldLockAge || k.result(l.Attempt, part.First).Range != 0 {
			continue
		}
		d, err := k.s.Catalogue.RangeAt(k.ctx, part.First)
		if err != nil {
			return err
		}
		if d.Range != 0 && !slices.Contains(l.WaitsFor, d.Range) {
			l.WaitsFor = append(l.WaitsFor, d.Range)
		}
	}
	return nil
}

// oldLocks reports a problem if any lock has been held for longer than oldLockAge. The problem's
// description includes the likely cause.
func (s *Inspector) oldLocks(ctx context.Context, nodes []wire.NodeReport) []wire.Problem {
	now := s.Node.OracleTime()
	if now == 0 {
		return nil
	}
	found, err := s.Locks(ctx, nodes, &wire.LocksRequest{
		Spans: []base.Span{{}}, Before: base.TimestampAt(now - oldLockAge.Milliseconds()), Limit: MaxLocks,
	})
	if err != nil || len(found.List) == 0 {
		return nil // the failure to read the catalogue is reported elsewhere
	}
	var in, waitsFor []base.RangeID
	for i := range found.List {
		in, waitsFor = append(in, found.List[i].Range), append(waitsFor, found.List[i].WaitsFor...)
	}
	in, waitsFor = distinct(in), distinct(waitsFor)
	cause := "and the nodes have not been able to resolve it"
	if len(waitsFor) > 0 {
		cause = "because " + enumerate("range", "does", "do",
			waitsFor) + " not respond and may hold the transaction's outcome"
	}
	return []wire.Problem{{Ranges: apimsg.First(in, maxListedIDs),
		Text: fmt.Sprintf("%s had keys locked by a transaction for up to %v, %s; see almanac cluster locks",
			enumerate("range", "has", "have", in), found.List[0].Held.Truncate(time.Second), cause)}}
}

// distinct sorts ids and removes duplicates, in place.
func distinct(ids []base.RangeID) []base.RangeID {
	slices.Sort(ids)
	return slices.Compact(ids)
}

const (
	// MaxLocks is the maximum number of locks in a response.
	MaxLocks = 256
	// oldLockAge is the age at which a transaction lock is reported as a problem. Nodes normally
	// resolve a transaction within about a second.
	oldLockAge = 10 * time.Second
)
