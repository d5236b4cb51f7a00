package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// JobsRequest asks a range's leader for a page of a consumer group's running or retrying events, in
// order of partition and position.
type JobsRequest struct {
	Topic    base.TopicID
	Group    base.GroupID
	From, To base.Partition // the partitions [From, To), which must all be in one range
	After    base.Position  // in the partition From, the page starts after this position
	Running  bool           // list the running events instead of the retrying ones
	Limit    uint32
}

// Span returns the smallest key span that contains all of the requested partitions.
func (x *JobsRequest) Span() base.Span {
	return (&EventRead{Topic: x.Topic, From: x.From, To: x.To}).Span()
}

// Jobs is the response to a JobsRequest. The leader limits its work for one request, so List can be
// short or empty even though more jobs follow.
type Jobs struct {
	List []Job
	// Next and After are the From and After of the request for the next page. If there is none,
	// Next equals the request's To.
	Next  base.Partition
	After base.Position
}

// Job is an event that a member of a consumer group is processing, or that waits for a retry. Its
// times are Unix milliseconds on the timestamp oracle's clock.
type Job struct {
	Partition base.Partition
	Event     timeline.Event
	Attempt   uint32 // the attempt number of the current or last delivery
	Failures  uint32
	Error     string // the error message of the last failure
	NextMS    int64  // the earliest time of a retrying job's next attempt

	// These fields are set for a running job.
	SinceMS, DeadlineMS int64
	Member              string
}

// WatchJobs asks a range's leader which of some jobs have ended. The leader remembers the jobs
// between the requests of a watch.
type WatchJobs struct {
	ID       uint64 // chosen at random by the sender; with 0, the first response closes the watch
	Topic    base.TopicID
	Group    base.GroupID
	From, To base.Partition    // the partitions [From, To), which must all be in one range
	Jobs     []timeline.JobRef // by position; only the first request has them
	Seen     uint32            // the number of ends that the sender has received
}

// Span returns the smallest key span that contains all of the watched partitions.
func (x *WatchJobs) Span() base.Span {
	return (&EventRead{Topic: x.Topic, From: x.From, To: x.To}).Span()
}

// Append implements Body.
func (x *WatchJobs) Append(b []byte) []byte {
	b = codec.AppendNumbers(b, x.ID, uint64(x.Topic), uint64(x.Group), uint64(x.From), uint64(x.To), uint64(x.Seen))
	return appendJobRefs(b, x.Jobs)
}

// Decode implements Body.
func (x *WatchJobs) Decode(b []byte) error {
	d := codec.NewReader(b)
	*x = WatchJobs{
		ID: d.Uvarint(), Topic: base.TopicID(d.Uvarint()), Group: base.GroupID(d.Uvarint()),
		From: base.Partition(d.Uint32()), To: base.Partition(d.Uint32()), Seen: d.Uint32(), Jobs: readJobRefs(&d),
	}
	return d.End("WatchJobs")
}

// EndedJobs is the response to WatchJobs.
type EndedJobs struct {
	Indexes []uint32 // in the first request's Jobs
	Open    bool     // the leader still watches the other jobs
}

// Append implements Body.
func (x *EndedJobs) Append(b []byte) []byte {
	b = codec.AppendList(b, x.Indexes, func(b []byte, i *uint32) []byte { return codec.AppendNumbers(b, uint64(*i)) })
	return codec.AppendBool(b, x.Open)
}

// Decode implements Body.
func (x *EndedJobs) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Indexes = codec.List(&d, 1, func(d *codec.Reader, i *uint32) { *i = d.Uint32() })
	x.Open = d.Bool()
	return d.End("EndedJobs")
}

func appendUnfinishedQuery(b []byte, q *timeline.UnfinishedQuery) []byte {
	b = binary.AppendUvarint(b, uint64(q.Group))
	b = codec.AppendPosition(b, q.After)
	b = binary.AppendVarint(b, q.NowMS)
	return append(b, byte(q.Untried))
}

func readUnfinishedQuery(d *codec.Reader) *timeline.UnfinishedQuery {
	return &timeline.UnfinishedQuery{
		Group: base.GroupID(d.Uvarint()), After: d.Position(), NowMS: d.Varint(), Untried: timeline.States(d.Byte()),
	}
}

func appendUnfinishedPage(b []byte, p *timeline.UnfinishedPage) []byte {
	b = codec.AppendList(b, p.Events, func(b []byte, u *timeline.Unfinished) []byte {
		b = codec.AppendNumbers(b, uint64(u.Deliveries), uint64(u.Failures), uint64(u.NotBeforeMS), uint64(u.FailedMS))
		b = append(b, flags(u.Snoozed, u.Obsolete))
		b = codec.AppendBytes(b, u.Error)
		return appendEvent(b, &u.Event)
	})
	b = binary.AppendVarint(b, p.NowMS)
	return codec.AppendPosition(b, p.Next)
}

func readUnfinishedPage(d *codec.Reader) *timeline.UnfinishedPage {
	events := codec.List(d, 15, func(d *codec.Reader, u *timeline.Unfinished) {
		*u = timeline.Unfinished{
			Deliveries: d.Uint32(), Failures: d.Uint32(), NotBeforeMS: int64(d.Uvarint()), FailedMS: int64(d.Uvarint()),
		}
		readFlags(d, &u.Snoozed, &u.Obsolete)
		u.Error = d.Text()
		decodeEvent(d, &u.Event)
	})
	return &timeline.UnfinishedPage{Events: events, NowMS: d.Varint(), Next: d.Position()}
}

func appendRecordQuery(b []byte, q *timeline.RecordQuery) []byte {
	b = codec.AppendNumbers(b, uint64(q.Group), uint64(q.NowMS))
	b = append(appendInts(b, q.Bytes), flags(q.Entries, q.OnlyEnded, q.CountSignals, q.Attempts, q.Lapses))
	return appendJobRefs(b, q.Jobs)
}

func appendJobRefs(b []byte, jobs []timeline.JobRef) []byte {
	return codec.AppendList(b, jobs, func(b []byte, j *timeline.JobRef) []byte {
		return timeline.AppendRef(codec.AppendNumbers(b, uint64(j.Partition)), &j.Ref)
	})
}

func readRecordQuery(d *codec.Reader) *timeline.RecordQuery {
	q := &timeline.RecordQuery{Group: base.GroupID(d.Uvarint()), NowMS: int64(d.Uvarint()), Bytes: int(d.Varint())}
	readFlags(d, &q.Entries, &q.OnlyEnded, &q.CountSignals, &q.Attempts, &q.Lapses)
	q.Jobs = readJobRefs(d)
	return q
}

func readJobRefs(d *codec.Reader) []timeline.JobRef {
	return codec.List(d, 4, func(d *codec.Reader, j *timeline.JobRef) {
		j.Partition = base.Partition(d.Uint32())
		timeline.ReadRef(d, &j.Ref)
	})
}
