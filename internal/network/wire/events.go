package wire

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// EventRead queries the events in the partitions [From, To) of a topic. The partitions must all be
// in one range. Exactly one kind of query is set.
//
// The read is consistent: the serving replica has applied all previously acknowledged writes, and
// reads from a single snapshot.
type EventRead struct {
	Topic       base.TopicID
	From, To    base.Partition
	Find        *timeline.Ref // looks up one event in one partition, given by the field From
	List        *timeline.List
	Count       *timeline.Count
	Status      base.GroupID    // the consumer group whose progress to return; 0 for other queries
	Reset       *timeline.Start // if set, a Status query previews a reset of the group to this position
	DeadLetters *DeadLetters    // asks for the dead letters of one partition, given by the field From
	// At, if not 0, tells the range to treat this timestamp as read (K4). All later writes to the
	// range then get higher timestamps. Once the query has been answered, no event with a due time
	// before At can be added.
	At base.Timestamp
	// Schedules asks for schedules.
	Schedules *timeline.ScheduleQuery
	// NextSeqs asks for each partition's next sequence number.
	NextSeqs bool
	// Unfinished asks for a group's jobs in the partition From.
	Unfinished *timeline.UnfinishedQuery
	// Records asks for jobs in the partitions [From, To).
	Records *timeline.RecordQuery
	// Succeeded asks for jobs in the partitions [From, To).
	Succeeded *timeline.SucceededQuery
	// IDs searches the partitions [From, To).
	IDs *timeline.IDQuery
	// Tally counts a group's jobs in the partitions [From, To).
	Tally *timeline.TallyQuery
}

// DeadLetters requests a page of a consumer group's dead-letter queue.
type DeadLetters struct {
	Group base.GroupID
	From  uint64 // the sequence number of the first dead letter to return
	Limit int    // maximum number of entries; 0 means as many as fit into a page
	// Backward asks for the numbers below From, the highest first. It requires a Limit.
	Backward bool
}

// EventReadReply is the response to an EventRead.
type EventReadReply struct {
	Found *timeline.Found // the result of Find; nil if there is no such event
	Page  *timeline.Page
	Steps []timeline.Step // the result of Count
	// Status answers the query EventRead.Status. It has one entry for each partition in which the
	// consumer group exists.
	Status      []timeline.GroupStatus
	DeadLetters *timeline.DeadLetterPage
	Resets      []timeline.ResetEffect // the preview that EventRead.Reset asked for, with one entry per partition
	Schedules   []timeline.FoundSchedule
	NextSeqs    []uint64 // one for each partition, starting with EventRead.From
	Unfinished  *timeline.UnfinishedPage
	Records     *timeline.RecordPage
	Succeeded   *timeline.SucceededPage
	Matches     []timeline.IDMatch // the result of IDs
	Tally       *timeline.TallyPage
}

func (x *EventReadReply) resetsWaitingJobs() bool {
	return slices.ContainsFunc(x.Resets, func(e timeline.ResetEffect) bool { return e.Dropped|e.Woken != 0 })
}

// maxUnpacedJobs is the number of awaited jobs that take about a millisecond to read.
const maxUnpacedJobs = 50

// Scans reports whether the query may read many events.
func (x *EventRead) Scans() bool {
	if q := x.Records; q != nil {
		// Workers that load their steps must not queue behind the callers that await them.
		return q.OnlyEnded && len(q.Jobs) > maxUnpacedJobs
	}
	if x.IDs != nil {
		return len(x.IDs.IDs)*int(x.To-x.From) > maxUnpacedLookups
	}
	return x.List != nil || x.Count != nil || x.DeadLetters != nil || x.Unfinished != nil || x.Succeeded != nil ||
		x.Tally != nil || (x.Schedules != nil && x.Schedules.Limit > 0)
}

// Span returns the smallest key span that contains all of the queried partitions.
func (x *EventRead) Span() base.Span {
	key := func(p base.Partition) []byte { return keys.Partition(base.PartitionID{Topic: x.Topic, Partition: p}) }
	return base.Span{Start: key(x.From), End: base.PointSpan(key(x.To - 1)).End}
}

// Append implements Body.
func (x *EventRead) Append(b []byte) []byte {
	b = codec.AppendNumbers(b, uint64(x.Topic), uint64(x.From), uint64(x.To))
	b = appendSome(b, x.Find, timeline.AppendRef)
	b = appendSome(b, x.List, func(b []byte, l *timeline.List) []byte {
		b = appendPlace(appendFilter(b, &l.Filter), l.From)
		return codec.AppendBool(appendInts(b, l.Events, l.Bytes), l.Bare)
	})
	b = appendSome(b, x.Count, func(b []byte, c *timeline.Count) []byte {
		return append(binary.AppendVarint(appendFilter(b, &c.Filter), c.StepMS), flags(c.Exact, c.Outcomes))
	})
	b = append(binary.AppendUvarint(b, uint64(x.Status)), flags(x.Reset != nil, x.Tally != nil))
	if x.Reset != nil {
		b = timeline.AppendStart(b, x.Reset)
	}
	if x.Tally != nil {
		b = appendTallyQuery(b, x.Tally)
	}
	backward := x.DeadLetters != nil && x.DeadLetters.Backward
	expired := x.Succeeded != nil && x.Succeeded.Expired
	b = append(b, flags(x.DeadLetters != nil, x.NextSeqs, backward, x.Unfinished != nil, x.Records != nil,
		x.Succeeded != nil, x.IDs != nil, expired))
	if x.IDs != nil {
		b = appendIDQuery(b, x.IDs)
	}
	if x.Succeeded != nil {
		b = appendSucceededQuery(b, x.Succeeded)
	}
	if x.Records != nil {
		b = appendRecordQuery(b, x.Records)
	}
	if x.Unfinished != nil {
		b = appendUnfinishedQuery(b, x.Unfinished)
	}
	if l := x.DeadLetters; l != nil {
		b = appendInts(codec.AppendNumbers(b, uint64(l.Group), l.From), l.Limit)
	}
	if x.At > 0 || x.Schedules != nil {
		b = binary.AppendUvarint(b, uint64(x.At))
	}
	if q := x.Schedules; q != nil {
		b = appendInts(codec.AppendBytes(b, q.Name), q.Limit)
	}
	return b
}

// Decode implements Body.
func (x *EventRead) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Topic, x.From, x.To = base.TopicID(d.Uvarint()), base.Partition(d.Uint32()), base.Partition(d.Uint32())
	x.Find = readSome(&d, timeline.ReadRef)
	x.List = readSome(&d, func(d *codec.Reader, l *timeline.List) {
		l.Filter, l.From = readFilter(d), readPlace(d)
		l.Events, l.Bytes, l.Bare = int(d.Varint()), int(d.Varint()), d.Bool()
	})
	x.Count = readSome(&d, func(d *codec.Reader, c *timeline.Count) {
		c.Filter, c.StepMS = readFilter(d), d.Varint()
		readFlags(d, &c.Exact, &c.Outcomes)
	})
	x.Status = base.GroupID(d.Uvarint())
	var hasReset, hasTally bool
	readFlags(&d, &hasReset, &hasTally)
	if hasReset {
		x.Reset = new(timeline.ReadStart(&d))
	}
	if hasTally {
		x.Tally = readTallyQuery(&d)
	}
	var hasDeadLetters, backward, hasUnfinished, hasRecords, hasSucceeded, hasIDs, expired bool
	readFlags(&d, &hasDeadLetters, &x.NextSeqs, &backward, &hasUnfinished, &hasRecords, &hasSucceeded, &hasIDs,
		&expired)
	if hasIDs {
		x.IDs = readIDQuery(&d)
	}
	if hasSucceeded {
		x.Succeeded = readSucceededQuery(&d)
		x.Succeeded.Expired = expired
	} else if expired {
		d.Fail("only a query for ended jobs can ask for expired ones")
	}
	if hasRecords {
		x.Records = readRecordQuery(&d)
	}
	if hasUnfinished {
		x.Unfinished = readUnfinishedQuery(&d)
	}
	if hasDeadLetters {
		x.DeadLetters = &DeadLetters{Group: base.GroupID(d.Uvarint()), From: d.Uvarint(), Limit: int(d.Varint())}
		x.DeadLetters.Backward = backward
	} else if backward {
		d.Fail("only dead letters can be read backward")
	}
	if d.Len() > 0 {
		if x.At = base.Timestamp(d.Uvarint()); x.At == 0 && d.Len() == 0 {
			d.Fail("the optional read timestamp must not be 0 when it is the last field")
		}
	}
	if d.Len() > 0 {
		x.Schedules = &timeline.ScheduleQuery{Name: d.Text(), Limit: int(d.Varint())}
	}
	return d.End("EventRead")
}

// Append implements Body.
func (x *EventReadReply) Append(b []byte) []byte {
	b = appendSome(b, x.Found, func(b []byte, f *timeline.Found) []byte {
		return codec.AppendList(appendListed(b, &f.Listed), f.Groups, func(b []byte, g *timeline.GroupState) []byte {
			b = append(binary.AppendUvarint(b, uint64(g.Group)), byte(g.DeliveryState))
			return binary.AppendVarint(binary.AppendUvarint(b, uint64(g.Failures)), g.NextMS)
		})
	})
	b = appendSome(b, x.Page, func(b []byte, p *timeline.Page) []byte {
		return binary.AppendVarint(appendPlace(codec.AppendList(b, p.Events, appendListed), p.Next), p.GoneMS)
	})
	b = codec.AppendList(b, x.Steps, func(b []byte, s *timeline.Step) []byte {
		hasOutcomes := s.Waiting|s.Dead != 0
		b = append(codec.AppendNumbers(binary.AppendVarint(b, s.FromMS), s.Events, s.Bytes),
			flags(s.Estimated, hasOutcomes))
		if hasOutcomes {
			b = codec.AppendNumbers(b, s.Waiting, s.Dead)
		}
		return b
	})
	b = codec.AppendList(b, x.Resets, func(b []byte, e *timeline.ResetEffect) []byte {
		return codec.AppendNumbers(codec.AppendPosition(binary.AppendUvarint(b, uint64(e.Partition)), e.Cursor),
			e.Again, e.Skipped)
	})
	b = codec.AppendList(b, x.Status, appendStatus)
	b = append(b, flags(x.DeadLetters != nil, len(x.NextSeqs) > 0, x.Unfinished != nil, x.resetsWaitingJobs(),
		x.Records != nil, x.Succeeded != nil, len(x.Matches) > 0, x.Tally != nil))
	if x.Tally != nil {
		b = appendTallyPage(b, x.Tally)
	}
	if len(x.Matches) > 0 {
		b = codec.AppendList(b, x.Matches, appendIDMatch)
	}
	if x.Succeeded != nil {
		b = appendSucceededPage(b, x.Succeeded)
	}
	if x.Records != nil {
		b = codec.AppendList(b, x.Records.Jobs, timeline.AppendJobView)
	}
	if x.resetsWaitingJobs() {
		for _, e := range x.Resets {
			b = codec.AppendNumbers(b, e.Dropped, e.Woken)
		}
	}
	if x.Unfinished != nil {
		b = appendUnfinishedPage(b, x.Unfinished)
	}
	if p := x.DeadLetters; p != nil {
		b = binary.AppendUvarint(codec.AppendList(b, p.DeadLetters, appendDeadLetter), p.Next)
	}
	if len(x.NextSeqs) > 0 {
		b = codec.AppendList(b, x.NextSeqs, func(b []byte, n *uint64) []byte { return binary.AppendUvarint(b, *n) })
	}
	if len(x.Schedules) == 0 {
		return b
	}
	return codec.AppendList(b, x.Schedules, func(b []byte, s *timeline.FoundSchedule) []byte {
		return binary.AppendVarint(timeline.AppendSchedule(codec.AppendBytes(b, s.Name), &s.Schedule), s.PendingMS)
	})
}

// Decode implements Body.
func (x *EventReadReply) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Found = readSome(&d, func(d *codec.Reader, f *timeline.Found) {
		decodeListed(d, &f.Listed)
		f.Groups = codec.List(d, 4, func(d *codec.Reader, g *timeline.GroupState) {
			g.Group, g.DeliveryState, g.Failures, g.NextMS = base.GroupID(d.Uvarint()),
				timeline.DeliveryState(d.Byte()), d.Uint32(), d.Varint()
		})
	})
	x.Page = readSome(&d, func(d *codec.Reader, p *timeline.Page) {
		p.Events, p.Next, p.GoneMS = codec.List(d, 12, decodeListed), readPlace(d), d.Varint()
	})
	x.Steps = codec.List(&d, 4, func(d *codec.Reader, s *timeline.Step) {
		s.FromMS, s.Events, s.Bytes = d.Varint(), d.Uvarint(), d.Uvarint()
		hasOutcomes := false
		if readFlags(d, &s.Estimated, &hasOutcomes); hasOutcomes {
			if s.Waiting, s.Dead = d.Uvarint(), d.Uvarint(); s.Waiting|s.Dead == 0 {
				d.Fail("the optional counts of waiting and dead events must not both be 0 when present")
			}
		}
	})
	x.Resets = codec.List(&d, 5, func(d *codec.Reader, e *timeline.ResetEffect) {
		e.Partition, e.Cursor, e.Again, e.Skipped = base.Partition(d.Uint32()), d.Position(), d.Uvarint(), d.Uvarint()
	})
	x.Status = codec.List(&d, 20, readStatus)
	var hasDeadLetters, hasNextSeqs, hasUnfinished, hasWaiting, hasRecords, hasSucceeded, hasMatches, hasTally bool
	readFlags(&d, &hasDeadLetters, &hasNextSeqs, &hasUnfinished, &hasWaiting, &hasRecords, &hasSucceeded, &hasMatches,
		&hasTally)
	if hasTally {
		x.Tally = readTallyPage(&d)
	}
	if hasMatches {
		x.Matches = readIDMatches(&d)
	}
	if hasSucceeded {
		x.Succeeded = readSucceededPage(&d)
	}
	if hasRecords {
		x.Records = &timeline.RecordPage{Jobs: codec.List(&d, 13, timeline.ReadJobView)}
	}
	if hasWaiting {
		for i := range x.Resets {
			x.Resets[i].WaitingEffect = timeline.WaitingEffect{Dropped: d.Uvarint(), Woken: d.Uvarint()}
		}
		if !x.resetsWaitingJobs() {
			d.Fail("the optional counts of waiting jobs must not all be 0 when present")
		}
	}
	if hasUnfinished {
		x.Unfinished = readUnfinishedPage(&d)
	}
	if hasDeadLetters {
		x.DeadLetters = &timeline.DeadLetterPage{DeadLetters: codec.List(&d, 16, readDeadLetter), Next: d.Uvarint()}
	}
	if hasNextSeqs {
		if x.NextSeqs = codec.List(&d, 1, func(d *codec.Reader, n *uint64) { *n = d.Uvarint() }); len(x.NextSeqs) == 0 {
			d.Fail("the optional list of sequence numbers must not be empty when present")
		}
	}
	if d.Len() > 0 {
		x.Schedules = codec.List(&d, 14, func(d *codec.Reader, s *timeline.FoundSchedule) {
			s.Schedule, s.PendingMS = timeline.ReadSchedule(d, d.Text()), d.Varint()
		})
		if len(x.Schedules) == 0 {
			d.Fail("the optional list of schedules must not be empty when present")
		}
	}
	return d.End("EventReadReply")
}

// flags packs booleans into a byte. All but the first extend a byte that earlier releases read as a
// single boolean, so each may be true only at the feature level of its field.
func flags(list ...bool) (b byte) {
	for i, set := range list {
		b |= codec.Flag(1<<i, set)
	}
	return b
}

func readFlags(d *codec.Reader, list ...*bool) {
	b := d.Byte()
	if b>>len(list) != 0 {
		d.Fail("a flags byte has the value %#x, but only its %d lowest bits are defined", b, len(list))
	}
	for i, set := range list {
		*set = b&(1<<i) != 0
	}
}

// appendSome appends a flag that tells whether x is present. If x is not nil, it then encodes x
// with the function `one`.
func appendSome[T any](b []byte, x *T, one func([]byte, *T) []byte) []byte {
	if b = codec.AppendBool(b, x != nil); x != nil {
		b = one(b, x)
	}
	return b
}

// readSome reads an optional value, and returns nil if it is absent.
func readSome[T any](d *codec.Reader, one func(*codec.Reader, *T)) *T {
	if !d.Bool() {
		return nil
	}
	x := new(T)
	one(d, x)
	return x
}

func appendInts(b []byte, numbers ...int) []byte {
	for _, n := range numbers {
		b = binary.AppendVarint(b, int64(n))
	}
	return b
}

func appendFilter(b []byte, f *timeline.Filter) []byte {
	b = append(b, byte(f.States))
	b = binary.AppendVarint(binary.AppendVarint(b, f.FromMS), f.ToMS)
	b = codec.AppendBytes(codec.AppendBytes(b, f.IDPrefix), f.OrderingKey)
	return timeline.AppendHeaders(b, f.Headers)
}

func readFilter(d *codec.Reader) timeline.Filter {
	return timeline.Filter{
		States: timeline.States(d.Byte()), FromMS: d.Varint(), ToMS: d.Varint(),
		IDPrefix: d.Text(), OrderingKey: d.Bytes(), Headers: timeline.ReadHeaders(d),
	}
}

func appendPlace(b []byte, p timeline.Place) []byte {
	return codec.AppendNumbers(binary.AppendVarint(b, p.DueMS), uint64(p.Partition), p.Seq)
}

func readPlace(d *codec.Reader) timeline.Place {
	return timeline.Place{DueMS: d.Varint(), Partition: base.Partition(d.Uint32()), Seq: d.Uvarint()}
}

func appendListed(b []byte, l *timeline.Listed) []byte {
	return appendEvent(append(appendInts(b, int(l.Partition), l.Size), byte(l.State)), &l.Event)
}

func decodeListed(d *codec.Reader, l *timeline.Listed) {
	l.Partition, l.Size, l.State = base.Partition(d.Varint()), int(d.Varint()), timeline.States(d.Byte())
	decodeEvent(d, &l.Event)
}
