package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// RecordQuery asks for some jobs of a group in one range. It requires RecordsLevel.
type RecordQuery struct {
	Group base.GroupID
	Jobs  []JobRef
	NowMS int64 // the timestamp oracle's time, because the clock of an idle range stands still
	Bytes int   // the page ends with the job that reaches this size
	// Entries asks for steps and signals. OnlyEnded reduces an unfinished job to its status and
	// position, which count nothing against Bytes.
	Entries, OnlyEnded bool
	CountSignals       bool // requires WorkflowLevel
	Attempts           bool // requires AttemptsLevel
	Lapses             bool // report a job that has lapsed as expired; requires JobHeadersLevel
}

// JobRef identifies a job within a topic and a group.
type JobRef struct {
	Partition base.Partition
	Ref
}

// RecordPage is the response to a RecordQuery.
type RecordPage struct {
	// Jobs has the first jobs of the query, in order. It is empty only if the group does not exist.
	Jobs []JobView
}

// JobView combines a job's record with its state in its group. The API's JobRecord describes the
// fields.
type JobView struct {
	Status          JobStatus
	Position        base.Position
	Revision        base.Timestamp // that of the event; 0 if it is gone
	Failures        uint32
	NextMS, EndedMS int64
	Error           string
	Progress        []byte
	HasResult       bool
	Result          []byte
	Steps, Signals  []Entry
	Cancelling      bool
	Expired         bool
	SignalCount     uint32
	Seed            string // the event's HeaderSeed
	Attempts        []Attempt
	WaitsFor        WaitReason // set by the gateway, and not encoded
}

// Weight estimates the view's size in memory, in bytes.
func (j *JobView) Weight() int {
	contents := len(j.Error) + len(j.Progress) + len(j.Result) + len(j.Seed)
	for _, list := range [...][]Entry{j.Steps, j.Signals} {
		for i := range list {
			contents += len(list[i].Name) + len(list[i].Value)
		}
	}
	for i := range j.Attempts {
		contents += int(j.Attempts[i].size())
	}
	return Weight(contents, len(j.Steps)+len(j.Signals))
}

// Memory is the budget from which a read reserves bytes.
type Memory interface {
	Hold(bytes int) error
	Release(bytes int)
}

// responseCopies counts the data of a response and its encoding.
const responseCopies = 2

// Selects reports whether the query asks for more of a job than its status and position.
func (q *RecordQuery) Selects(j *JobView) bool { return !q.OnlyEnded || j.Status.Ended() }

// Hold reserves memory as ReadRecords does, for a page that another node has read.
func (p *RecordPage) Hold(q *RecordQuery, memory Memory) error {
	size := 0
	for i := range p.Jobs {
		if q.Selects(&p.Jobs[i]) {
			size += p.Jobs[i].Weight()
		}
	}
	return memory.Hold(responseCopies * size)
}

// recordReader reads the jobs of one group.
type recordReader struct {
	*RecordQuery
	r       storage.Reader
	topic   base.TopicID
	clockMS int64
	memory  Memory
	p       *partition
	g       Group
}

// open selects a partition, and reports whether the group exists there.
func (x *recordReader) open(p base.Partition) (ok bool, err error) {
	if x.p == nil || x.p.id.Partition != p {
		x.p = newPartition(base.PartitionID{Topic: x.topic, Partition: p})
		x.g, _, err = x.p.readGroup(x.r, x.Group)
		if err != nil {
			return false, err
		}
	}
	return !x.g.Deleted(), nil
}

// SettledJobs returns the indexes of the jobs that are acked or dead, or whose group is deleted.
// The jobs must be given by position.
func SettledJobs(r storage.Reader, topic base.TopicID, group base.GroupID, jobs []JobRef) (settled []int, err error) {
	x := recordReader{RecordQuery: &RecordQuery{Group: group}, r: r, topic: topic}
	for i, job := range jobs {
		exists, err := x.open(job.Partition)
		if err != nil {
			return nil, err
		}
		if !exists {
			settled = append(settled, i)
			continue
		}
		state, err := x.p.deliveryState(r, &x.g, job.Position)
		if err != nil {
			return nil, err
		}
		if state.DeliveryState == Acked || state.DeliveryState == DeadLettered {
			settled = append(settled, i)
		}
	}
	return settled, nil
}

// ReadRecords answers a query. It reserves memory for the selected jobs, which the caller must
// release once it has sent them. If memory runs out after the first of them, the page ends early.
func ReadRecords(
	r storage.Reader, topic base.TopicID, clockMS int64, q *RecordQuery, memory Memory,
) (page RecordPage, err error) {
	// The size of a result is unknown until it has been read.
	if err := memory.Hold(MaxValueBytes); err != nil {
		return page, err
	}
	defer memory.Release(MaxValueBytes)
	x := recordReader{RecordQuery: q, r: r, topic: topic, clockMS: clockMS, memory: memory}
	size := 0
	for i := 0; i < len(q.Jobs) && size <= q.Bytes; i++ {
		ok, err := x.open(q.Jobs[i].Partition)
		if err != nil {
			return page, err
		}
		if !ok {
			return page, nil
		}
		j, err := x.view(&q.Jobs[i].Ref)
		if err != nil {
			outOfMemory := fault.KindOf(err) == fault.Busy || fault.KindOf(err) == fault.TooLarge
			if outOfMemory && size > 0 {
				break
			}
			return page, err
		}
		if q.Selects(&j) {
			size += j.Weight()
		}
		page.Jobs = append(page.Jobs, j)
	}
	return page, nil
}

func (x *recordReader) view(ref *Ref) (j JobView, err error) {
	pos, event, err := x.p.resolveJob(x.r, x.clockMS, ref)
	if err != nil {
		return j, err
	}
	if pos == (base.Position{}) {
		return JobView{Status: StatusUnknown}, nil
	}
	record, err := x.p.readRecord(x.r, x.Group, pos)
	if err != nil {
		return j, err
	}
	handle := pos
	switch {
	case event != nil:
		handle = event.Handle
		j, err = x.viewOfEvent(event)
	case record != nil:
		handle = record.handle
		j = JobView{Status: StatusFinished, Position: pos}
	default:
		j, err = x.viewOfDeleted(pos)
	}
	if err != nil {
		return j, err
	}
	if record != nil && record.outcome != 0 && !j.Status.Ended() {
		record = nil // A replay or a reset has restarted the job.
	}
	j.addRecord(record)
	if x.Attempts {
		j.Attempts, err = x.p.readAttempts(x.r, x.Group, record)
		if err != nil {
			return j, err
		}
	}
	if x.CountSignals {
		j.SignalCount, err = x.p.countSignals(x.r, handle)
		if err != nil {
			return j, err
		}
	}
	switch {
	case !x.Selects(&j):
		j = JobView{Status: j.Status, Position: j.Position}
	case x.Entries:
		err = x.addEntries(&j, record, handle)
	default:
		err = x.memory.Hold(responseCopies * j.Weight())
	}
	return j, err
}

// viewOfEvent returns what is known about a job apart from its record.
func (x *recordReader) viewOfEvent(e *Event) (JobView, error) {
	j := JobView{Status: StatusReady, Position: e.Position, Revision: e.Revision}
	j.Seed = Seed(e.Headers)
	nowMS := max(x.clockMS, x.NowMS)
	state, err := x.p.deliveryState(x.r, &x.g, e.Position)
	if err != nil {
		return j, err
	}
	switch {
	case e.Flags.Withdrawn():
		j.Status = StatusCancelled
	case e.Position.DueMS > nowMS:
		j.Status = StatusPending
		j.NextMS = e.Position.DueMS
	case state.DeliveryState == Acked:
		j.Status = StatusFinished
	case state.DeliveryState == DeadLettered:
		j.Status = StatusDead
		err = x.p.eachCopy(x.r, &x.g, e.Position, func(d *DeadLetter) error {
			j.Error = d.Error
			j.Failures = d.Failures
			j.EndedMS = d.DiedMS
			return nil
		})
		if err != nil {
			return j, err
		}
	case state.DeliveryState == Retried:
		entry, _, err := x.p.readRetry(x.r, x.Group, e.Position)
		if err != nil {
			return j, err
		}
		j.Error = entry.Error
		j.Failures = entry.Failures
		if entry.NotBeforeMS > nowMS {
			j.Status = StatusBackoff
			j.NextMS = entry.NotBeforeMS
			if entry.Snoozed {
				j.Status = StatusSnoozed
			}
		}
	}
	if j.Status != StatusReady || !x.Lapses {
		return j, nil
	}
	end, err := x.p.lapseOf(x.r, []Group{x.g}, e, nowMS-lapseDelayMS)
	if end == willExpire {
		j.Status = StatusCancelled
		j.Expired = true
	}
	return j, err
}

// viewOfDeleted describes a job that has neither an event nor a record.
func (x *recordReader) viewOfDeleted(pos base.Position) (JobView, error) {
	meta, _, err := x.p.readMeta(x.r)
	if err != nil {
		return JobView{}, err
	}
	if pos.Compare(meta.Floor) > 0 {
		return JobView{Status: StatusCancelled, Position: pos}, nil
	}
	return JobView{Status: StatusFinished, Position: pos}, nil
}

func (j *JobView) addRecord(r *jobRecord) {
	if r == nil {
		return
	}
	j.Progress = r.progress
	if r.outcome == 0 {
		j.Cancelling = r.cancelling && !j.Status.Ended()
		return
	}
	j.Status = r.outcome
	j.Expired = r.expired
	j.EndedMS = r.endedMS
	j.HasResult = r.hasResult
	j.Result = r.result
	j.Error = ""
	j.Failures = 0
}

// entriesWeight returns what the record's entries add to the weight of a view. r may be nil.
func (r *jobRecord) entriesWeight() int {
	if r == nil {
		return 0
	}
	return int(r.nameBytes+r.valueBytes) + int(r.entries)*overhead
}

// addEntries reserves memory for the whole view, and then reads its steps and signals.
func (x *recordReader) addEntries(j *JobView, record *jobRecord, handle base.Position) error {
	signals, err := x.p.readRecord(x.r, noGroup, handle)
	if err != nil {
		return err
	}
	size := j.Weight() + record.entriesWeight() + signals.entriesWeight()
	if err := x.memory.Hold(responseCopies * size); err != nil {
		return err
	}
	j.Signals, err = x.p.readEntries(x.r, noGroup, signals)
	if err != nil {
		return err
	}
	for i := range j.Signals {
		j.Signals[i].Name = plainName(j.Signals[i].Name)
		j.Signals[i].Start = nil
	}
	j.Steps, err = x.p.readEntries(x.r, x.Group, record)
	j.Steps = slices.DeleteFunc(j.Steps, func(e Entry) bool { return e.Name == eventEntry })
	return err
}
