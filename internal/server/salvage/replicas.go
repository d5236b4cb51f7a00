package salvage

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// candidate is a replica that was found in a source.
type candidate struct {
	source *Source
	state  *command.State
	end    base.LogMark // the last entry of its log, or of its state if the log is obsolete or sealed
	commit uint64       // the highest index that it knows to be committed
	// borrowed is the log of a damaged replica, from which this one takes its further entries.
	borrowed *logstore.Log
}

func (r *candidate) id() base.RangeID { return r.state.Descriptor.Range }

func (r *candidate) log() *logstore.Log { return cmp.Or(r.borrowed, r.source.Log.Log(r.id())) }

func (r *candidate) sealed() bool { return r.state.Next != 0 }

func compareMarks(a, b base.LogMark) int {
	return cmp.Or(cmp.Compare(a.Term, b.Term), cmp.Compare(a.Index, b.Index))
}

// candidates holds the usable replicas of all sources.
type candidates struct {
	sources  []*Source
	replicas []*candidate
	dropped  map[replicaID]bool // corrupt replicas
	report   *archive.Salvage
}

type replicaID struct {
	source *Source
	id     base.RangeID
}

// add recovers the replicas of a source, as a starting node would.
func (c *candidates) add(source *Source) error {
	var states map[base.RangeID]*command.State
	var err error
	if source.LogLost {
		states, err = store.ReadStates(source.State)
	} else {
		states, err = store.RecoverStates(source.Log, source.State)
	}
	if fault.KindOf(err) == fault.Corrupt {
		c.report.Skipped = append(c.report.Skipped, fmt.Sprintf("%s: %v", source.Name, err))
		return nil
	}
	c.sources = append(c.sources, source)
	for _, id := range slices.Sorted(maps.Keys(states)) {
		if !states[id].IsRemnant() {
			err = cmp.Or(err, c.addReplica(source, states[id]))
		}
	}
	return err
}

func (c *candidates) addReplica(source *Source, st *command.State) error {
	r := &candidate{source: source, state: st, end: st.Applied}
	log := r.log()
	replica.Begin(st, log.ProtocolEpoch())
	recovered, err := logstore.Recover(r.id(), log.HardState(), log, st.Applied)
	if err != nil {
		return c.drop(r, err)
	}
	if r.commit = recovered.HardState.Commit; !recovered.Reset {
		r.end = log.LastMark()
	}
	c.replicas = append(c.replicas, r)
	return nil
}

// drop stops using a replica if the cause is corruption. It returns any other cause, because the
// replica's data would then be lost needlessly.
func (c *candidates) drop(r *candidate, cause error) error {
	if fault.KindOf(cause) != fault.Corrupt {
		return fmt.Errorf("cannot salvage range %d from %s: %w", r.id(), r.source.Name, cause)
	}
	c.dropped[replicaID{r.source, r.id()}] = true
	c.replicas = slices.DeleteFunc(c.replicas, func(other *candidate) bool { return other == r })
	c.report.Skipped = append(c.report.Skipped, fmt.Sprintf("range %d in %s: %v", r.id(), r.source.Name, cause))
	return nil
}

// mostAdvanced returns the end of the most advanced log of each range.
func (c *candidates) mostAdvanced() map[base.RangeID]base.LogMark {
	ends, known := make(map[base.RangeID]base.LogMark), maps.Clone(c.dropped)
	raise := func(id base.RangeID, end base.LogMark) {
		if compareMarks(end, ends[id]) > 0 {
			ends[id] = end
		}
	}
	for _, r := range c.replicas {
		known[replicaID{r.source, r.id()}] = true
		raise(r.id(), r.end)
	}
	for _, source := range c.sources {
		for _, id := range source.Log.Ranges() {
			if !known[replicaID{source, id}] { // a split that is yet to be replayed creates its state
				raise(id, source.Log.Log(id).LastMark())
			}
		}
	}
	return ends
}

// borrowLog makes r continue with the log of a damaged replica, if one extends its state.
func (c *candidates) borrowLog(r *candidate) bool {
	for _, source := range c.sources {
		log := source.Log.Log(r.id())
		if !log.Damaged() || compareMarks(log.LastMark(), r.end) <= 0 {
			continue
		}
		if term, err := log.Term(r.state.Applied.Index); err == nil && term == r.state.Applied.Term {
			r.borrowed, r.end, r.commit = log, log.LastMark(), log.HardState().Commit
			return true
		}
	}
	return false
}

// lacksCommitted reports whether the log of a damaged replica proves that r is out of date.
func (c *candidates) lacksCommitted(r *candidate) bool {
	return slices.ContainsFunc(c.sources, func(source *Source) bool {
		log := source.Log.Log(r.id())
		return log.Damaged() && log.HardState().Commit > r.state.Applied.Index
	})
}

// replayAll applies the logs of all replicas, including those that their splits create. After a
// replica has been dropped, another call continues where this one has stopped.
func (c *candidates) replayAll(ctx context.Context) error {
	ends := c.mostAdvanced()
	slices.SortStableFunc(c.replicas, func(a, b *candidate) int { // a merge depends on the right range
		return bytes.Compare(b.state.Descriptor.Span.Start, a.state.Descriptor.Span.Start)
	})
	for i := 0; i < len(c.replicas); i++ {
		r := c.replicas[i]
		err := c.replay(ctx, r, compareMarks(r.end, ends[r.id()]) >= 0)
		switch {
		case err != nil:
			if err := c.drop(r, err); err != nil {
				return err
			}
			ends, i = c.mostAdvanced(), -1
		case r.sealed() && r.end != r.state.Applied:
			// The entries after a seal never apply, and their terms can exceed those of the next
			// protocol (C7). Without them, another replica may be the most advanced one.
			r.end = r.state.Applied
			ends, i = c.mostAdvanced(), -1
		case !r.sealed() && c.borrowLog(r):
			i--
		}
	}
	return nil
}

// replayBytes limits the size of the log entries that are applied in one batch.
const replayBytes = 1 << 20

// replay applies a replica's log. Unless the replica is the most advanced one of its range, replay
// stops at a split that may never have been committed. Such a split would raise the span epoch of
// stale data above that of the true data. The same holds for a merge.
func (c *candidates) replay(ctx context.Context, r *candidate, mostAdvanced bool) error {
	for !r.sealed() && r.state.Applied.Index < r.end.Index {
		if err := ctx.Err(); err != nil {
			return err
		}
		entries, err := r.log().Entries(r.state.Applied.Index+1, r.end.Index+1, replayBytes)
		if err != nil {
			return err
		}
		if i := slices.IndexFunc(entries[1:], isMerge); i >= 0 { // so that the state before a merge is known
			entries = entries[:i+1]
		}
		if c.doubtfulMerge(r, entries[0], mostAdvanced) {
			return nil
		}
		if !mostAdvanced {
			if i := slices.IndexFunc(entries, r.doubtfulSplit); i == 0 {
				return nil
			} else if i > 0 {
				entries = entries[:i]
			}
		}
		created, err := replica.Replay(r.source.State, r.source.Log, r.state, entries)
		if err != nil {
			return err
		}
		for _, st := range created {
			if err := c.addReplica(r.source, st); err != nil {
				return err
			}
		}
	}
	return nil
}

// doubtfulSplit reports whether an entry is a split that the replica does not know to be committed.
// The new range gets its log only after the commit.
func (r *candidate) doubtfulSplit(e base.Entry) bool {
	if e.Type != base.EntryCommand || e.Index <= r.commit {
		return false
	}
	if h, err := command.DecodeHeader(e.Data); err != nil || h.Kind != command.KindSplit {
		return false
	}
	c, err := command.Decode(e.Data)
	return err == nil && !r.source.Log.Has(c.Body.(*command.Split).Right)
}

func isMerge(e base.Entry) bool {
	h, err := command.DecodeHeader(e.Data)
	return e.Type == base.EntryCommand && err == nil && h.Kind == command.KindMerge
}

// doubtfulMerge reports whether a replica's next entry is a merge that may never have been
// committed. Even the most advanced log that survives can hold such an entry. The right range has
// then thawed.
func (c *candidates) doubtfulMerge(r *candidate, e base.Entry, mostAdvanced bool) bool {
	if !isMerge(e) || e.Index <= r.commit {
		return false
	}
	right := r.state.Absorbs(e.Data)
	return right != 0 && (!mostAdvanced || slices.ContainsFunc(c.replicas, func(other *candidate) bool {
		return other.id() == right && other.source == r.source && other.state.FrozenFor != r.state.Descriptor.SpanEpoch
	}))
}
