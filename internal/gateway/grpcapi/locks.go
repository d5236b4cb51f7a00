package grpcapi

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

const (
	// locksAtOnce is how many locks an answer has at most.
	locksAtOnce = 256
	// locksLast is how long locks of a transaction may last before people hear of it. Nodes end it
	// within about a second, if they can.
	locksLast = 10 * time.Second
)

// Locks implements almanacv1.ClusterServer.
func (s *clusterServer) Locks(ctx context.Context, r *almanacv1.LocksRequest) (*almanacv1.LocksResponse, error) {
	ask := &wire.LocksRequest{
		Range:  base.RangeID(r.RangeId),
		Before: base.MaxTimestamp,
		Limit:  min(cmp.Or(r.Limit, locksAtOnce), locksAtOnce),
	}
	if r.Keyspace != "" {
		k, err := s.keyspaceNamed(ctx, r.Keyspace)
		if err != nil {
			return nil, s.status(err)
		}
		ask.Spans = append(ask.Spans, keys.KeyspaceSpan(k.ID))
	}
	if r.Topic != "" {
		t, err := s.topicNamed(ctx, r.Topic)
		if err != nil {
			return nil, s.status(err)
		}
		ask.Spans = append(ask.Spans, t.Span())
	}
	if len(ask.Spans) == 0 {
		ask.Spans = []base.Span{{}}
	}
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return nil, s.status(err)
	}
	found, err := s.locks(ctx, reply.Reports, ask)
	if err != nil {
		return nil, s.status(err)
	}
	names, err := s.owners(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.LocksResponse{Total: found.total}
	for _, n := range found.silent {
		resp.MissingNodeIds = append(resp.MissingNodeIds, uint64(n))
	}
	for i := range found.list {
		l := &found.list[i]
		x := &almanacv1.Lock{
			RangeId:        uint64(l.Range),
			Kind:           lockKinds[l.Kind],
			Id:             fmt.Sprintf("%016x", l.Attempt.Random),
			HeldMs:         l.held.Milliseconds(),
			PrimaryRangeId: uint64(l.primary),
			State:          l.state,
		}
		if in, key, err := keys.DecodeUser(l.Key); err == nil {
			x.Keyspace = names.keyspaces[in].Name
			x.Key = s.visible(ctx, x.Keyspace, key)
		}
		for _, id := range l.waitsFor {
			x.WaitsFor = append(x.WaitsFor, uint64(id))
		}
		resp.Locks = append(resp.Locks, x)
	}
	return resp, nil
}

// lockKinds are the names of what is locked.
var lockKinds = map[wire.LockKind]string{wire.KeyLock: "key", wire.EventLock: "event"}

// heldLocks are locks of transactions, with what other ranges know of these.
type heldLocks struct {
	list   []heldLock // the oldest first
	total  uint64
	silent []base.NodeID // whose locks are missing
}

type heldLock struct {
	wire.Lock
	held     time.Duration
	primary  base.RangeID // 0: its keyspace was deleted
	state    string
	waitsFor []base.RangeID // ranges that do not answer, if the lock is there for long
}

// locks asks the nodes for locks, and then for the transactions that have them.
func (s *clusterServer) locks(
	ctx context.Context, nodes []wire.NodeReport, ask *wire.LocksRequest,
) (*heldLocks, error) {
	told, silent := askNodes(nodes, func(n base.NodeID) (*wire.Locks, error) { return s.node.Locks(ctx, n, ask) })
	found, list := &heldLocks{silent: silent}, []wire.Lock(nil)
	for _, x := range told {
		list, found.total = append(list, x.List...), found.total+x.Total
	}
	look := looks{s: s, ctx: ctx, nodes: nodes}
	now := s.node.OracleTime()
	for _, l := range wire.Oldest(list, int(ask.Limit)) {
		look.want(l.Attempt, l.Primary)
		found.list = append(found.list,
			heldLock{Lock: l, held: max(0, time.Duration(now-l.At.Millis())*time.Millisecond)})
	}
	look.ask()
	for i := range found.list {
		l := &found.list[i]
		for _, part := range look.at(l.Attempt, l.Primary).Parts {
			if l.held >= locksLast {
				look.want(l.Attempt, part.First)
			}
		}
	}
	look.ask()
	for i := range found.list {
		if err := look.explain(&found.list[i]); err != nil {
			return nil, err
		}
	}
	return found, nil
}

// askNodes asks all living nodes at the same time. It returns the answers, and the nodes that gave
// none.
func askNodes[T any](nodes []wire.NodeReport, ask func(base.NodeID) (*T, error)) (told []*T, silent []base.NodeID) {
	var mu sync.Mutex
	var asked sync.WaitGroup
	for i := range nodes {
		if !nodes[i].Alive {
			continue
		}
		asked.Go(func() {
			answer, err := ask(nodes[i].Node.Node)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				silent = append(silent, nodes[i].Node.Node)
				return
			}
			told = append(told, answer)
		})
	}
	asked.Wait()
	slices.Sort(silent)
	return told, silent
}

// looks find out what ranges know of transactions.
type looks struct {
	s     *clusterServer
	ctx   context.Context
	nodes []wire.NodeReport
	next  []twophase.Probe
	known map[string]wire.Part // by the attempt and the anchor; without a range if that did not answer
}

func lookName(of base.Attempt, anchor []byte) string { return fmt.Sprintf("%x %s", of.Random, anchor) }

func (k *looks) at(of base.Attempt, anchor []byte) wire.Part { return k.known[lookName(of, anchor)] }

// want notes a question for the next ask.
func (k *looks) want(of base.Attempt, anchor []byte) {
	if k.known == nil {
		k.known = make(map[string]wire.Part)
	}
	if _, ok := k.known[lookName(of, anchor)]; !ok {
		k.known[lookName(of, anchor)] = wire.Part{}
		k.next = append(k.next, twophase.Probe{Attempt: of, Anchor: anchor})
	}
}

func (k *looks) ask() {
	if len(k.next) == 0 {
		return
	}
	told, _ := askNodes(k.nodes, func(n base.NodeID) (*wire.Parts, error) {
		return k.s.node.Parts(k.ctx, n, &wire.PartsRequest{Parts: k.next})
	})
	for _, x := range told {
		for i := range first(x.List, uint32(len(k.next))) {
			if x.List[i].Range != 0 {
				k.known[lookName(k.next[i].Attempt, k.next[i].Anchor)] = x.List[i]
			}
		}
	}
	k.next = nil
}

// explain says what the primary range knows of a lock's transaction, and if the lock is there for
// long, which ranges do not answer.
func (k *looks) explain(l *heldLock) error {
	primary := k.at(l.Attempt, l.Primary)
	l.primary, l.state = primary.Range,
		[...]string{"beginning", "prepared", "committed", "aborted"}[min(primary.State, twophase.Aborted)]
	if primary.Range == 0 {
		d, err := k.s.catalogue.RangeAt(k.ctx, l.Primary)
		if err != nil {
			return err
		}
		if l.primary, l.state = d.Range, "unknown"; d.Range != 0 && l.held >= locksLast {
			l.waitsFor = append(l.waitsFor, d.Range)
		}
	}
	for _, part := range primary.Parts {
		if l.held < locksLast || k.at(l.Attempt, part.First).Range != 0 {
			continue
		}
		d, err := k.s.catalogue.RangeAt(k.ctx, part.First)
		if err != nil {
			return err
		}
		if d.Range != 0 && !slices.Contains(l.waitsFor, d.Range) {
			l.waitsFor = append(l.waitsFor, d.Range)
		}
	}
	return nil
}

// oldLocks describes locks that are there for long, and why they stay.
func (s *clusterServer) oldLocks(ctx context.Context, nodes []wire.NodeReport) []wire.Problem {
	now := s.node.OracleTime()
	if now == 0 {
		return nil
	}
	found, err := s.locks(ctx, nodes, &wire.LocksRequest{
		Spans: []base.Span{{}}, Before: base.TimestampAt(now - locksLast.Milliseconds()), Limit: locksAtOnce,
	})
	if err != nil || len(found.list) == 0 {
		return nil // if the catalogue can't be read, that is a problem of its own
	}
	var in, waitsFor []base.RangeID
	for i := range found.list {
		in, waitsFor = append(in, found.list[i].Range), append(waitsFor, found.list[i].waitsFor...)
	}
	in, waitsFor = distinct(in), distinct(waitsFor)
	why := "and the nodes have not managed to end it"
	if len(waitsFor) > 0 {
		why = "because " + enumerate("range", "does", "do", waitsFor) + " not answer, which may know how it ends"
	}
	return []wire.Problem{{Ranges: first(in, enumerated),
		Text: fmt.Sprintf("%s had keys locked by a transaction for up to %v, %s; see almanac cluster locks",
			enumerate("range", "has", "have", in), found.list[0].held.Truncate(time.Second), why)}}
}

// distinct sorts ids and leaves each in once.
func distinct(ids []base.RangeID) []base.RangeID {
	slices.Sort(ids)
	return slices.Compact(ids)
}
