package twophase

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// MaxLocks is the maximum number of locks in one range. A prewrite that would exceed this limit is
// rejected as Busy, and can be retried after other transactions have finished.
const MaxLocks = 1 << 16

// Range holds the parts of a range's state that the two-phase commit commands read and change.
type Range struct {
	mvcc.Commit   // parameters for writing keys
	View          storage.View
	Span          base.Span
	Clock         base.Timestamp
	Lead          base.Lead
	LastTimestamp *base.Timestamp
	Locks         *uint64           // number of locks in the range, on keys or on events
	Policy        *base.TopicPolicy // the topic's policy; nil if the range belongs to a keyspace
	FeatureLevel  uint32
	Ended         []timeline.Ended // output: the event changes made by the transactions that this command resolved
	TxnTable      *TxnTable        // in-memory index of the range's transactions; may be nil
	// Unblocked receives the ordering keys that the command unblocks; it may be nil.
	Unblocked *[]timeline.GroupKey
}

func (r *Range) eventEnv() timeline.Env {
	env := timeline.NewEnv(r.View, r.Clock, r.Policy, r.FeatureLevel, *r.Locks > 0)
	return env.WithLead(r.Lead).ReportingUnblocked(r.Unblocked)
}

// Apply executes the prewrite: it validates and locks the transaction's writes in this range.
//
// The check for locks must come before any check that can reject the request permanently. A lock
// may belong to another attempt of the same request, and that attempt may still commit.
func (p *Prewrite) Apply(r *Range) (Response, error) {
	part := p.Part()
	if err := p.check(r.Policy != nil, part.First); err != nil {
		return Response{}, err
	}
	rec, err := read(r.View, part.First, p.Attempt)
	if err != nil || rec.State != 0 {
		return Response{Record: rec}, err
	}
	var in contents = keyed{&mvcc.Update{Snapshot: p.Snapshot, Reads: p.Reads, Writes: p.Writes}}
	var outcomes []timeline.PublishOutcome
	if r.Policy != nil {
		t, err := timeline.Prepare(r.eventEnv(), p.Items)
		if err != nil {
			return Response{}, err
		}
		events := partitioned{Preparation: t}
		if p.ReportOutcomes {
			events.outcomes = &outcomes
		}
		in = events
	}
	at, err := in.alreadyApplied(r)
	switch {
	case err != nil:
		return Response{}, err
	case at != 0:
		return Response{Record: Record{At: at}, Done: true}, nil
	case r.Clock > p.Attempt.Expires:
		return Response{Record: Record{State: Aborted}}, nil
	case *r.Locks+uint64(len(p.Writes)+len(p.Items)) > MaxLocks:
		return Response{}, fault.New(fault.Busy,
			"transactions hold %d locks in this range, and this transaction would exceed the limit of %d",
			*r.Locks, MaxLocks).
			WithRemedy("retry with backoff, or write fewer keys in one transaction")
	}
	by := base.Holder{
		Attempt: p.Attempt,
		Primary: p.Primary,
		Request: r.Request,
		At:      r.At,
		First:   part.First,
		Last:    part.Last,
		Key:     part.First,
	}
	n, err := in.lock(r, by)
	if err != nil {
		return Response{}, err
	}
	*r.Locks += n
	r.TxnTable.lock(&by, int(n))
	// A one-phase commit needs no transaction record, because retries are deduplicated by their
	// request ID.
	if p.onePhase() && r.Request != (base.RequestID{}) {
		done := Outcome{
			Attempt:   p.Attempt,
			Committed: r.At,
			Spans:     []base.Span{{Start: part.First, End: base.PointSpan(part.Last).End}},
		}
		return Response{Record: Record{At: r.At}, Done: true, Outcomes: outcomes}, done.unlock(r)
	}
	rec = Record{State: Prepared, At: r.At, Primary: len(p.Parts) > 0, Implicit: p.Implicit, Parts: p.Parts}
	response, err := r.write(part.First, p.Attempt, rec)
	response.Outcomes = outcomes
	return response, err
}

// onePhase reports whether the prewrite can commit immediately, without a second phase. It can if
// the whole transaction consists of event operations in this one range. A transaction that reads
// and writes only keys of one range never gets here, because it is sent as an mvcc.Update.
func (p *Prewrite) onePhase() bool { return p.Implicit && len(p.Parts) == 1 && len(p.Items) > 0 }

// contents is what a prewrite changes in one range: either keys or events.
type contents interface {
	// alreadyApplied checks whether an earlier attempt of the same request has committed. It
	// returns that attempt's commit timestamp, or 0 if there is none.
	alreadyApplied(*Range) (base.Timestamp, error)
	// lock validates the transaction's writes and locks the keys or events that they change. It
	// returns the number of locks that it stored. An error rejects the prewrite.
	lock(r *Range, by base.Holder) (uint64, error)
}

type keyed struct{ *mvcc.Update }

func (k keyed) alreadyApplied(r *Range) (base.Timestamp, error) {
	return mvcc.AlreadyApplied(r.View, k.Update, r.Commit)
}

func (k keyed) lock(r *Range, by base.Holder) (uint64, error) {
	return uint64(len(k.Writes)), mvcc.LockUpdate(r.View, k.Update, by, r.Commit)
}

type partitioned struct {
	*timeline.Preparation
	outcomes *[]timeline.PublishOutcome // receives Response.Outcomes; nil if they are not requested
}

func (p partitioned) alreadyApplied(r *Range) (base.Timestamp, error) {
	return p.AlreadyApplied(r.Request)
}

func (p partitioned) lock(r *Range, by base.Holder) (uint64, error) {
	if *r.Locks > 0 {
		if err := p.Locked(r.Request); err != nil {
			return 0, err
		}
	}
	if r.Closed {
		return 0, fault.New(fault.NotFound, "the topic is being deleted")
	}
	if err := p.Rejected(r.Request); err != nil {
		return 0, err
	}
	if p.outcomes != nil {
		*p.outcomes = p.FixOutcomes()
	}
	return p.Mark(by)
}

// check rejects a malformed prewrite. A correct coordinator never sends one.
func (p *Prewrite) check(partitions bool, anchor []byte) error {
	if partitions != (len(p.Items) > 0) {
		return fault.New(fault.Invalid, "a prewrite does not match its range: a topic's range requires event "+
			"operations, and a keyspace's range accepts only key writes")
	}
	byPartition := func(a, b timeline.Item) int {
		return cmp.Or(cmp.Compare(a.Partition.Topic, b.Partition.Topic),
			cmp.Compare(a.Partition.Partition, b.Partition.Partition))
	}
	if !slices.IsSortedFunc(p.Items, byPartition) {
		return fault.New(fault.Invalid, "the event operations of a prewrite must be sorted by partition")
	}
	for i := range max(0, len(p.Writes)-1) {
		w, next := &p.Writes[i], p.Writes[i+1].Key
		if bytes.Compare(w.Key, next) >= 0 || bytes.Compare(w.End, next) > 0 {
			return fault.New(fault.Invalid, "the keys of a prewrite must be sorted and unique")
		}
	}
	if primary := bytes.Equal(anchor, p.Primary); primary != (len(p.Parts) > 0) || p.Implicit && !primary {
		return fault.New(fault.Invalid, "the primary prewrite must list the transaction's participants, and other "+
			"prewrites must neither list them nor request a parallel commit")
	}
	return nil
}

// write stores the transaction record of a commit attempt under the key `anchor`, and returns the
// record as the response.
func (r *Range) write(anchor []byte, of base.Attempt, rec Record) (Response, error) {
	r.TxnTable.record(of, anchor, &rec)
	return Response{Record: rec}, r.View.Set(recordKey(anchor, of), appendRecord(nil, &rec))
}

// drop deletes the transaction record of a commit attempt, which is stored under the key `anchor`.
func (r *Range) drop(anchor []byte, of base.Attempt) error {
	r.TxnTable.record(of, anchor, &Record{})
	return r.View.Delete(recordKey(anchor, of))
}

// abortMissingPart aborts a commit attempt that has no transaction record in this range. It stores
// an abort record under the key `anchor`, so that the range rejects a prewrite that arrives late.
// An expired attempt needs no such record, because the range rejects its prewrites anyway. In both
// cases, the response reports the attempt as aborted.
func (r *Range) abortMissingPart(anchor []byte, of base.Attempt) (Response, error) {
	rec := Record{State: Aborted}
	if r.Clock > of.Expires {
		return Response{Record: rec}, nil
	}
	return r.write(anchor, of, rec)
}

// Apply returns this range's transaction record for the probed commit attempt. If there is no
// record, Apply aborts the attempt in this range, so that a late prewrite cannot succeed.
func (q *Probe) Apply(r *Range) (Response, error) {
	rec, err := read(r.View, q.Anchor, q.Attempt)
	if err == nil && rec.State == 0 {
		return r.abortMissingPart(q.Anchor, q.Attempt)
	}
	return Response{Record: rec}, err
}

// Inspect returns the commit attempt's transaction record in this range, or a zero Record if there
// is none. Unlike Apply, Inspect does not abort an attempt that has no record, so the attempt's
// prewrite may still succeed later.
func (q *Probe) Inspect(r storage.Reader) (Record, error) { return read(r, q.Anchor, q.Attempt) }

// Apply commits or aborts each transaction attempt in s.Outcomes. It returns one response per
// attempt.
func (s *Resolve) Apply(r *Range) ([]Response, error) {
	for i := range s.Outcomes {
		if s.Outcomes[i].Committed > base.MaxTimestamp {
			return nil, fault.New(fault.Invalid, "a transaction's commit timestamp exceeds the maximum timestamp")
		}
	}
	responses := make([]Response, len(s.Outcomes))
	for i := range s.Outcomes {
		a, err := s.Outcomes[i].apply(r)
		if err != nil {
			return nil, err
		}
		responses[i] = a
	}
	return responses, nil
}

func (o *Outcome) apply(r *Range) (Response, error) {
	want := Record{State: Aborted}
	if o.Committed != 0 {
		want = Record{State: Committed, At: o.Committed}
	}
	if o.Anchor == nil {
		return Response{Record: want}, o.unlock(r)
	}
	rec, err := read(r.View, o.Anchor, o.Attempt)
	switch {
	case err != nil:
		return Response{}, err
	case rec.State == 0: // never prepared, or the record was already deleted
		return r.abortMissingPart(o.Anchor, o.Attempt)
	case rec.State != Prepared && rec.State != want.State, rec.State == Prepared && want.At != 0 && want.At < rec.At:
		return Response{Record: rec}, nil
	case rec.State == Committed: // already committed: keep the original commit timestamp
		o.Committed = rec.At
	}
	if err := o.unlock(r); err != nil {
		return Response{}, err
	}
	was := rec
	if rec.State = want.State; rec.State == Committed {
		rec.At = o.Committed
	}
	switch {
	case rec.State == Committed && (!rec.Primary || o.Last):
		// Delete the transaction record. The committed versions carry the request ID, so a retry of
		// the request does not need the record to detect the commit.
		return Response{Record: rec}, r.drop(o.Anchor, o.Attempt)
	case was.State == rec.State:
		return Response{Record: rec}, nil
	}
	return r.write(o.Anchor, o.Attempt, rec)
}

// unlock releases the locks of a commit attempt. If the attempt committed, each lock's pending
// write becomes an MVCC version. Otherwise the write is discarded.
func (o *Outcome) unlock(r *Range) error {
	c := r.Commit
	c.At = o.Committed
	for _, span := range o.Spans {
		n, err := r.end(span, o, c)
		if err != nil {
			return err
		}
		*r.Locks -= n
		r.TxnTable.unlock(o.Attempt, span, int(n))
	}
	*r.LastTimestamp = max(*r.LastTimestamp, o.Committed)
	return nil
}

// end commits or aborts the locks that the attempt o holds in a span, and returns how many there
// were. In a topic's range, the locks are prewritten event operations, called intents.
func (r *Range) end(span base.Span, o *Outcome, c mvcc.Commit) (uint64, error) {
	if r.Policy == nil {
		return mvcc.Unlock(r.View, span, o.Attempt, o.Committed != 0, c)
	}
	e := timeline.Ending{Env: r.eventEnv(), Attempt: o.Attempt, Committed: o.Committed}
	ended, n, err := e.In(span)
	r.Ended = append(r.Ended, ended...)
	return n, err
}

// Apply deletes the abort records of expired commit attempts. These records are no longer needed,
// because the range rejects any prewrite of an expired attempt.
func (*Sweep) Apply(r *Range) error {
	type record struct {
		of     base.Attempt
		anchor []byte
	}
	var old []record
	r.TxnTable.resetSweep()
	err := visit(r.View, r.Span, func(of base.Attempt, anchor []byte, rec *Record) {
		if rec.State == Aborted && r.Clock > of.Expires {
			old = append(old, record{of, anchor})
		} else {
			r.TxnTable.record(of, anchor, rec)
		}
	})
	for i := 0; err == nil && i < len(old); i++ {
		err = r.drop(old[i].anchor, old[i].of)
	}
	return err
}

// Apply checks whether transactions still depend on the range, and sets Response.InUse if so. They
// do if the range has locks, or has a transaction record that other ranges might still need to
// read. The caller must first mark the range as closed.
func (*Close) Apply(r *Range) (Response, error) {
	a := Response{InUse: *r.Locks > 0}
	err := visit(r.View, r.Span, func(_ base.Attempt, _ []byte, rec *Record) {
		a.InUse = a.InUse || rec.State != Aborted
	})
	return a, err
}
