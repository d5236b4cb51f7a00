package timeline

import (
	"cmp"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A tally counts a group's jobs by state. Pending, delayed and dead jobs come from stored totals.
// No total says how many due events are withdrawn, so a tally reads the flags of each ready job.

// TallyLevel is the feature level from which nodes answer a TallyQuery.
const TallyLevel = 10

// minTalliedBytes is the least that a job takes from TallyQuery.Bytes.
const minTalliedBytes = 1 << 10

// TallyQuery requests a page of a tally.
type TallyQuery struct {
	Group base.GroupID // a missing group counts as one that starts at the earliest event
	NowMS int64        // the timestamp oracle's time, because the clock of an idle range stands still
	From  TallyMark
	Bytes int // the page ends after it has passed over events of this total size
	// Running lists the jobs that are not ready although they look so. Only the leader knows them.
	Running []TallyJob
	// OnlyTotals counts only Pending, Retrying and Dead, which need no pass over the ready jobs.
	OnlyTotals bool
}

// TallyJob identifies a job within its topic and group.
type TallyJob struct {
	Partition base.Partition
	Position  base.Position
}

// TallyMark is the progress of a tally. That reads a partition's retry list before its timeline.
type TallyMark struct {
	Partition base.Partition
	Retry     RetryTurn     // the last retry entry that was counted
	Event     base.Position // the last event that was counted; if it is set, the retry list is done
}

// Tally holds the counts of some pages.
type Tally struct {
	Pending, Ready, Dead uint64
	Retrying             uint64 // the entries of the retry lists
	Elapsed              uint64 // the part of Retrying whose time has come
	ReadyMS              int64  // since when the oldest ready job has been ready; 0 if there is none
}

// Add adds the counts of other pages to t.
func (t *Tally) Add(o *Tally) {
	t.Pending += o.Pending
	t.Ready += o.Ready
	t.Dead += o.Dead
	t.Retrying += o.Retrying
	t.Elapsed += o.Elapsed
	t.ReadyMS = earliest(t.ReadyMS, o.ReadyMS)
}

// Delayed returns the number of jobs that are in backoff or snoozed.
func (t *Tally) Delayed() uint64 {
	return t.Retrying - min(t.Elapsed, t.Retrying) // A list can grow between two pages.
}

// TallyPage is the response to a TallyQuery.
type TallyPage struct {
	Tally
	Running uint64    // the jobs of TallyQuery.Running that the page has passed, unless they are withdrawn
	Next    TallyMark // after the last page, its partition follows the queried ones
}

// ReadTally counts jobs from q.From up to the partition `to`, exclusively.
func ReadTally(
	r storage.Reader, topic base.TopicID, to base.Partition, clockMS int64, q *TallyQuery,
) (TallyPage, error) {
	t := tallier{r: r, nowMS: max(clockMS, q.NowMS), bytesLeft: max(q.Bytes, 1)}
	t.Next = q.From
	t.running = make(map[TallyJob]bool, len(q.Running))
	for _, job := range q.Running {
		t.running[job] = true
	}
	for t.Next.Partition < to && t.bytesLeft > 0 {
		t.p = newPartition(base.PartitionID{Topic: topic, Partition: t.Next.Partition})
		if err := t.countPartition(q); err != nil {
			return TallyPage{}, err
		}
	}
	return t.TallyPage, nil
}

// tallier computes a TallyPage.
type tallier struct {
	TallyPage
	r         storage.Reader
	nowMS     int64
	running   map[TallyJob]bool
	bytesLeft int

	p *partition
	g Group
}

// countPartition continues at t.Next, and moves that to the next partition unless the page is full.
func (t *tallier) countPartition(q *TallyQuery) error {
	meta, _, err := t.p.readMeta(t.r)
	if err != nil {
		return err
	}
	var exists bool
	t.g, exists, err = ReadGroup(t.r, t.p.id, q.Group)
	if err != nil {
		return err
	}
	if !exists {
		t.g = Group{Cursor: meta.Floor}
	}
	if t.Next == (TallyMark{Partition: t.p.id.Partition}) {
		t.Retrying += uint64(t.g.Retrying)
		t.Dead += t.g.Dead
	}
	if !q.OnlyTotals {
		if err := t.countReady(); err != nil {
			return err
		}
	}
	if t.bytesLeft <= 0 {
		return nil
	}
	t.Next = TallyMark{Partition: t.p.id.Partition + 1}
	return t.countPending(&meta)
}

func (t *tallier) countReady() error {
	if t.g.Retrying > 0 && t.Next.Event == (base.Position{}) {
		if err := t.countRetries(); err != nil {
			return err
		}
	}
	return t.countUntried()
}

// countRetries counts the retry entries whose time has come.
func (t *tallier) countRetries() (err error) {
	events, err := t.p.events(t.r, base.Position{}, endOf(math.MaxInt64))
	if err != nil {
		return err
	}
	defer closeInto(&err, events)
	after := t.Next.Retry
	var scanErr error
	if t.g.Indexed {
		scanErr = ScanRetriesByTime(t.r, t.p.id, t.g.Group, after, func(turn RetryTurn, _ uint64) bool {
			if turn.NotBeforeMS > t.nowMS {
				return false
			}
			err = t.countRetry(turn, events)
			return err == nil && t.bytesLeft > 0
		})
		return cmp.Or(err, scanErr)
	}
	// A short list is not sorted by time, so a page cannot end within it.
	scanErr = ScanRetries(t.r, t.p.id, t.g.Group, func(e Retry) bool {
		turn := RetryTurn{e.NotBeforeMS, e.Position}
		if turn.NotBeforeMS <= t.nowMS && turn.Compare(after) > 0 {
			err = t.countRetry(turn, events)
		}
		return err == nil
	})
	return cmp.Or(err, scanErr)
}

func (t *tallier) countRetry(turn RetryTurn, events *positions) error {
	t.Elapsed++
	if turn.Compare(t.Next.Retry) > 0 {
		t.Next.Retry = turn
	}
	if events.jump(turn.Position) {
		return t.countEvent(events, turn.NotBeforeMS)
	}
	t.bytesLeft -= minTalliedBytes
	return t.countDecoded(turn) // Retention has left only the entry's copy.
}

// countUntried counts the due events after the group's cursor that have no ack marker.
func (t *tallier) countUntried() (err error) {
	after := higher(t.g.Cursor, t.Next.Event)
	events, err := t.p.events(t.r, after, endOf(t.nowMS))
	if err != nil {
		return err
	}
	defer closeInto(&err, events)
	marks, err := t.p.acked(t.r, t.g.Group, after, endOf(t.nowMS))
	if err != nil {
		return err
	}
	defer closeInto(&err, marks)
	for ; events.ok && t.bytesLeft > 0; events.next() {
		t.Next.Event = events.at
		marks.seek(events.at)
		if marks.ok && marks.at == events.at {
			continue
		}
		if err := t.countEvent(events, 0); err != nil {
			return err
		}
	}
	return nil
}

// countEvent counts the iterator's event if it is ready. It decodes only a replaced one.
func (t *tallier) countEvent(events *positions, notBeforeMS int64) error {
	value, err := events.value()
	if err != nil {
		return err
	}
	t.bytesLeft -= max(len(value), minTalliedBytes)
	flags, err := eventFlags(events.at, value)
	if err != nil {
		return err
	}
	if flags.Withdrawn() {
		return nil
	}
	turn := RetryTurn{notBeforeMS, events.at}
	if flags&FlagReplaced != 0 {
		return t.countDecoded(turn)
	}
	t.countJob(turn, false)
	return nil
}

// countDecoded is the slow counterpart of countEvent.
func (t *tallier) countDecoded(turn RetryTurn) error {
	e, ok, err := RetriedEvent(t.r, t.p.id, t.g.Group, turn.Position)
	if err != nil {
		return err
	}
	if !ok || e.Flags.Withdrawn() {
		return nil
	}
	obsolete, err := Obsolete(t.r, t.p.id, &t.g, &e)
	if err != nil {
		return err
	}
	t.countJob(turn, obsolete)
	return nil
}

// countJob counts a due job. An obsolete one can finish its attempt, but starts no other.
func (t *tallier) countJob(turn RetryTurn, obsolete bool) {
	switch {
	case t.running[TallyJob{t.p.id.Partition, turn.Position}]:
		t.Running++
	case !obsolete:
		t.Ready++
		t.ReadyMS = earliest(t.ReadyMS, max(turn.NotBeforeMS, turn.Position.DueMS))
	}
}

func (t *tallier) countPending(meta *Stats) error {
	_, pending, err := NextDue(t.r, t.p.id, t.nowMS)
	if err != nil {
		return err
	}
	if !pending {
		return nil
	}
	c := counter{Count: &Count{Filter: Filter{States: Pending | Due | Cancelled}, Exact: true}, r: t.r, p: t.p}
	due, err := c.upTo(meta, endOf(t.nowMS))
	if err != nil {
		return err
	}
	t.Pending += meta.Events - due.Events
	return nil
}
