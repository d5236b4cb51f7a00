package events

import (
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// "Bare IDs" in DESIGN.md explains this file.

// maxSearchedIDs is the number of IDs in one read.
const maxSearchedIDs = 100

// maxMatches is enough to tell that an ID is ambiguous.
const maxMatches = 2

// isBare reports whether the reference has yet to be resolved.
func (r *Ref) isBare() bool {
	couldExist := r.MessageID != "" && len(r.MessageID) <= timeline.MaxMessageID
	return r.Search && len(r.OrderingKey) == 0 && couldExist
}

// hasKeyedIDs reports whether the cluster identifies a job by its ID and its key.
func (g *Gateway) hasKeyedIDs(ctx context.Context) (bool, error) {
	if err := g.router.AwaitKnownLevel(ctx); err != nil {
		return false, err
	}
	return g.store.Level() >= timeline.KeyedIDLevel, nil
}

// locate resolves one reference, and returns its partition.
func (g *Gateway) locate(ctx context.Context, t *catalogue.Topic, ref *Ref) (base.Partition, error) {
	if err := g.resolve(ctx, t, ref); err != nil {
		return 0, err
	}
	return ref.partition(t)
}

// resolve makes each bare ID among refs an exact reference. One without a match then names the
// missing job without a key. If an ID has several matches, that reference alone stays bare.
func (g *Gateway) resolve(ctx context.Context, t *catalogue.Topic, refs ...*Ref) error {
	if !slices.ContainsFunc(refs, (*Ref).isBare) {
		return nil
	}
	keyed, err := g.hasKeyedIDs(ctx)
	if err != nil {
		return err
	}
	if !keyed {
		for _, ref := range refs {
			ref.Search = false
		}
		return nil
	}
	if err := g.resolveKeyless(ctx, t, refs); err != nil {
		return err
	}
	var refusal error
	for some := range slices.Chunk(bareRefs(refs), maxSearchedIDs) {
		matches, err := g.search(ctx, t, wholeTopic(t), &timeline.IDQuery{IDs: idsOf(some), Limit: maxMatches})
		if err != nil {
			return searchFailed(t, err)
		}
		for i, ref := range some {
			switch {
			case len(matches[i]) <= 1:
				ref.settleOn(matches[i])
			case refusal == nil:
				refusal = severalMatches(t, ref)
			}
		}
	}
	return refusal
}

// resolveKeyless resolves the bare IDs that have a job without a key, unless that is cancelled. It
// reads only the partitions of those jobs, so that an outage of another one does not matter.
func (g *Gateway) resolveKeyless(ctx context.Context, t *catalogue.Topic, refs []*Ref) error {
	byPartition := make(map[base.Partition][]*Ref)
	for _, ref := range bareRefs(refs) {
		if ref.Resent {
			continue // The job without a key may be newer than an attempt that has found another.
		}
		p := hashed([]byte(ref.MessageID), t.Partitions)
		byPartition[p] = append(byPartition[p], ref)
	}
	var reads errgroup.Group
	reads.SetLimit(maxParallelReads)
	for p, all := range byPartition {
		for some := range slices.Chunk(all, maxSearchedIDs) {
			reads.Go(func() error {
				q := &timeline.IDQuery{IDs: idsOf(some), Limit: 1, OnlyKeyless: true}
				matches, err := g.search(ctx, t, part{p, p + 1}, q)
				if err != nil {
					return err
				}
				for i, ref := range some {
					ref.Search = len(matches[i]) == 0 || matches[i][0].Cancelled
				}
				return nil
			})
		}
	}
	return reads.Wait()
}

// search returns the matches of each ID. The query's limit applies to each range.
func (g *Gateway) search(
	ctx context.Context, t *catalogue.Topic, in part, q *timeline.IDQuery,
) ([][]timeline.IDMatch, error) {
	matches := make([][]timeline.IDMatch, len(q.IDs))
	var mu sync.Mutex
	err := g.eachPart(ctx, t, in, func(p part) error {
		reply, err := g.router.ReadEvents(ctx, &wire.EventRead{Topic: t.ID, From: p.from, To: p.to, IDs: q})
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		for _, m := range reply.Matches {
			matches[m.Index] = append(matches[m.Index], m)
		}
		return nil
	})
	return matches, err
}

// settleOn ends the search for a bare ID, which has at most one match.
func (r *Ref) settleOn(matches []timeline.IDMatch) {
	r.Search = false
	if len(matches) == 1 {
		r.match = &matches[0]
	}
}

func bareRefs(refs []*Ref) []*Ref {
	return slices.DeleteFunc(slices.Clone(refs), func(r *Ref) bool { return !r.isBare() })
}

func idsOf(refs []*Ref) []string {
	ids := make([]string, len(refs))
	for i, ref := range refs {
		ids[i] = ref.MessageID
	}
	return ids
}

func severalMatches(t *catalogue.Topic, ref *Ref) error {
	refusal := fault.New(fault.Invalid, "the ID %q names several jobs of topic %q, which have different ordering keys",
		ref.MessageID, t.Name)
	if ref.Resent {
		return fault.Wrap(fault.UnknownOutcome, refusal, "an earlier attempt may have changed a job").
			WithRemedy("check the job, and repeat the call with its ordering key")
	}
	return refusal.WithRemedy("pass the job's ordering key too, or use its handle")
}

// searchFailed explains why a call for one job depends on all partitions.
func searchFailed(t *catalogue.Topic, err error) error {
	kind := fault.KindOf(err)
	if kind != fault.Unavailable && kind != fault.Deadline {
		return err
	}
	return fault.Wrap(kind, err, "cannot search all partitions of topic %q for an ID without its ordering key", t.Name).
		WithRemedy("retry later, or pass the job's ordering key too")
}

// resolveOps resolves the bare IDs of a transaction. It reports an ID with several matches as a
// refused item, so that the caller learns which one it is.
func (g *Gateway) resolveOps(ctx context.Context, topics map[string]*catalogue.Topic, ops []Op) error {
	type item struct {
		index int
		ref   *Ref
	}
	if !slices.ContainsFunc(ops, func(op Op) bool { return slices.ContainsFunc(op.refs(), (*Ref).isBare) }) {
		return nil
	}
	type name struct{ topic, id string }
	publishedKeys := make(map[name][]byte)
	byTopic := make(map[string][]item)
	first := 0
	for i := range ops {
		for _, e := range ops[i].Publish {
			publishedKeys[name{ops[i].Topic, e.MessageID}] = e.OrderingKey
		}
		for n, ref := range ops[i].refs() {
			if ref.isBare() { // A search would miss a job that the transaction itself publishes.
				ref.OrderingKey = publishedKeys[name{ops[i].Topic, ref.MessageID}]
			}
			if ref.isBare() {
				byTopic[ops[i].Topic] = append(byTopic[ops[i].Topic], item{first + n, ref})
			}
		}
		first += ops[i].Len()
	}
	for name, items := range byTopic {
		refs := make([]*Ref, len(items))
		for i := range items {
			refs[i] = items[i].ref
		}
		err := g.resolve(ctx, topics[name], refs...)
		if i := slices.IndexFunc(refs, (*Ref).isBare); i >= 0 && fault.KindOf(err) == fault.Invalid {
			return refusedItem(items[i].index, fault.As(err))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// refs returns the references of an operation, in the order of its items.
func (a *Op) refs() []*Ref {
	switch {
	case a.Move != nil:
		return []*Ref{a.Move}
	case a.Signal != nil:
		return []*Ref{&a.Signal.Event}
	}
	return pointersTo(a.Cancel)
}

func pointersTo(refs []Ref) []*Ref {
	pointers := make([]*Ref, len(refs))
	for i := range refs {
		pointers[i] = &refs[i]
	}
	return pointers
}

func refusedItem(index int, cause *fault.Error) *fault.Error {
	f := fault.New(fault.ItemRefused, "%s", cause.Text)
	f.Remedy = cause.Remedy
	f.Item = &fault.Item{Index: uint32(index), Reason: cause.Kind}
	return f
}
