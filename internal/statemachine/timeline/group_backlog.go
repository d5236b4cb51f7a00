package timeline

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Survey summarizes some partitions of a topic. It holds their number of pending events, and each
// consumer group's backlog in them.
type Survey struct {
	Pending uint64
	Groups  map[base.GroupID]Backlog
}

// Backlog counts the events that a consumer group has not yet processed successfully.
type Backlog struct {
	Lag      uint64 // number of due events that the group has not finished with, including those in the retry list
	Retrying uint64 // number of entries in the retry list
	Unfailed uint64 // the part of Retrying in which the survey has found no failure
	Dead     uint64 // number of dead letters
	OldestMS int64  // due time of the group's oldest unfinished event; 0 if there is none
	// LastDeadMS is when the newest of the dead letters was created, or 0 if there are none.
	LastDeadMS int64
	// ReadyMS is the earliest time from which one of the events in Lag may run, or 0 if there is
	// none. It can lie in the future, because the clock of an idle range stands still.
	ReadyMS int64
	// BlockedKeys is the number of ordering keys that dead letters block.
	BlockedKeys uint64
}

// Add adds the backlog o, which belongs to other partitions, to b.
func (b *Backlog) Add(o Backlog) {
	b.Unfailed += o.Unfailed
	b.Lag += o.Lag
	b.Retrying += o.Retrying
	b.Dead += o.Dead
	b.BlockedKeys += o.BlockedKeys
	b.LastDeadMS = max(b.LastDeadMS, o.LastDeadMS)
	b.OldestMS = earliest(b.OldestMS, o.OldestMS)
	b.ReadyMS = earliest(b.ReadyMS, o.ReadyMS)
}

// ReadSurvey computes a Survey of the partitions in the given span. It reads only a few events even
// in a large partition, because partitions store running totals at checkpoints. The argument
// clockMS is the range's replicated current time.
func ReadSurvey(r storage.Reader, span base.Span, clockMS int64) (s Survey, err error) {
	s.Groups = map[base.GroupID]Backlog{}
	err = partitions(r, span, func(id base.PartitionID) error { return s.read(r, id, clockMS) })
	return s, err
}

func (s *Survey) read(r storage.Reader, id base.PartitionID, clockMS int64) error {
	p := newPartition(id)
	meta, _, err := p.readMeta(r)
	if err != nil {
		return err
	}
	c := counter{
		Count: &Count{Filter: Filter{States: Pending | Due | Cancelled}, Exact: true}, r: r, clockMS: clockMS, p: p,
	}
	due := Step{Events: meta.Events}
	_, pending, err := NextDue(r, id, clockMS)
	if err != nil {
		return err
	}
	if pending {
		due, err = c.upTo(&meta, endOf(clockMS))
		if err != nil {
			return err
		}
	}
	s.Pending += meta.Events - due.Events
	return p.groups(r, func(g Group) error {
		one, err := c.backlog(&meta, &g, due.Events)
		if err != nil {
			return err
		}
		all := s.Groups[g.Group]
		all.Add(one)
		s.Groups[g.Group] = all
		return nil
	})
}

// backlog returns a consumer group's backlog in one partition. The argument `due` is the number of
// due events in that partition.
func (c *counter) backlog(meta *Stats, g *Group, due uint64) (b Backlog, err error) {
	b = Backlog{Lag: uint64(g.Retrying), Retrying: uint64(g.Retrying), Dead: g.Dead, BlockedKeys: g.BlockedKeys}
	b.Unfailed, err = c.p.unfailed(c.r, g)
	if err != nil {
		return b, err
	}
	b.LastDeadMS, err = c.p.lastDead(c.r, g)
	if err != nil {
		return b, err
	}
	b.OldestMS, err = c.p.oldest(c.r, g, c.clockMS)
	if err != nil {
		return b, err
	}
	if b.OldestMS == 0 {
		return b, nil
	}
	b.ReadyMS, err = c.p.readySince(c.r, g, c.clockMS)
	if err != nil {
		return b, err
	}
	passed, err := c.upTo(meta, g.Cursor)
	if err != nil {
		return b, err
	}
	b.Lag += due - passed.Events - uint64(g.Acked)
	return b, nil
}

// lastDead returns when a group's newest dead letter was created, or 0 if the group has none.
func (p *partition) lastDead(r storage.Reader, g *Group) (ms int64, err error) {
	if g.Dead == 0 {
		return 0, nil
	}
	it, err := r.NewIter(bytes.Clone(p.deadKey(g.Group, 0)), bytes.Clone(p.deadKey(g.Group, g.NextDead)))
	if err != nil {
		return 0, err
	}
	defer closeInto(&err, it)
	if !it.Last() {
		return 0, it.Error()
	}
	value, err := it.Value()
	if err != nil {
		return 0, err
	}
	number, _, _ := keys.DecodeOrdered(it.Key()[len(p.groupPrefix(keys.FamilyDead, g.Group)):]) // only for errors
	d, err := decodeDead(p.id, number, value)
	return d.DiedMS, err
}

// oldest returns the due time of the oldest event that a consumer group has not finished with. It
// considers only events that are already due, and returns 0 if there are none.
func (p *partition) oldest(r storage.Reader, g *Group, clockMS int64) (ms int64, err error) {
	if g.Retrying > 0 {
		first, err := p.retries(r, g.Group)
		if err != nil {
			return 0, err
		}
		ms = first.at.DueMS
		if err := first.Close(); err != nil {
			return 0, err
		}
	}
	// The group's cursor never stops before an event that the group has finished with. The first
	// event after the cursor is therefore unfinished.
	behind, err := p.events(r, g.Cursor, endOf(clockMS))
	if err != nil {
		return 0, err
	}
	if behind.ok && (ms == 0 || behind.at.DueMS < ms) {
		ms = behind.at.DueMS
	}
	return ms, behind.Close()
}

// maxFailureProbes limits the entries of a retry list that a survey reads in search of failures.
const maxFailureProbes = 256

// unfailed returns the length of a group's retry list, less the jobs that wait after a failure.
// Of a long list, it checks only the jobs that run next, because a backoff is usually shorter than
// a snooze.
func (p *partition) unfailed(r storage.Reader, g *Group) (uint64, error) {
	count := uint64(g.Retrying)
	if count == 0 {
		return 0, nil
	}
	probes := 0
	probe := func(e Retry) bool {
		probes++
		if e.Failures > 0 && !e.Snoozed {
			count--
		}
		return probes < maxFailureProbes
	}
	if !g.Indexed {
		err := ScanRetries(r, p.id, g.Group, probe)
		return count, err
	}
	var readErr error
	// The scan skips the retry time 0, which belongs to jobs that have not been tried.
	err := ScanRetriesByTime(r, p.id, g.Group, RetryTurn{NotBeforeMS: 1}, func(t RetryTurn, _ uint64) bool {
		var e Retry
		e, _, readErr = p.readRetry(r, g.Group, t.Position)
		if readErr != nil {
			return false
		}
		return probe(e)
	})
	return count, cmp.Or(err, readErr)
}
