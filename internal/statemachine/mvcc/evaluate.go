package mvcc

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// If a transaction's keys are in several ranges, no single range can evaluate it. A gateway then
// evaluates the transaction with the code in this file. The gateway determines which operations
// run, and commits their writes as an Update. The result is the same as if one range held all keys.

// Reads is a function that executes range reads (OpRange). A read can specify its own timestamp.
// All other reads must use one common snapshot.
type Reads func([]Op) ([]RangeResult, error)

// Evaluation is a transaction whose compares have been evaluated. It holds the operations of the
// chosen branches.
type Evaluation struct {
	Result *TxnResult
	// MaxListed is the number of writes up to which Update lists the deleted keys one by one. Above
	// it, Update deletes whole spans. The default is MaxOps.
	MaxListed int64

	steps   []step
	readSet []base.Span // the spans that were read to evaluate the compares
	seen    map[*Compare][]KeyValue
	listed  []KeyValue // if not nil, the keys of all deleted spans, without their values
}

// step is one operation that the transaction will run, together with a pointer to where its result
// is stored.
type step struct {
	*Op
	result *OpResult
	done   bool
	// uncounted holds the spans whose keys Finish must count for a delete that has not read them.
	uncounted []base.Span
}

// DeletesSpan reports whether the operation may delete more than one key.
func (op *Op) DeletesSpan() bool { return op.Kind == OpDelete && !op.Span.IsPoint() && !empty(op.Span) }

// Evaluate evaluates a transaction's compares to determine which operations run. The transaction
// must be valid. Evaluate fetches all compared keys with one call of the function `read`, or with
// no call if there are no compares.
func Evaluate(t *Txn, read Reads) (*Evaluation, error) {
	e := &Evaluation{}
	if cs := t.compares(nil); len(cs) > 0 {
		reads := make([]Op, len(cs))
		for i, c := range cs {
			reads[i] = readOp(c.Span, c.Target == TargetValue)
		}
		found, err := read(reads)
		if err != nil {
			return nil, err
		}
		e.seen = make(map[*Compare][]KeyValue, len(cs))
		for i, c := range cs {
			e.seen[c] = found[i].KVs
		}
	}
	e.Result = e.run(t)
	return e, nil
}

func readOp(span base.Span, values bool) Op {
	return Op{Kind: OpRange, Span: span, Range: RangeOptions{KeysOnly: !values}}
}

// compares appends the compares of t and of its nested transactions to list.
func (t *Txn) compares(list []*Compare) []*Compare {
	for i := range t.Compares {
		list = append(list, &t.Compares[i])
	}
	for _, branch := range [...][]Op{t.Then, t.Else} {
		for i := range branch {
			if branch[i].Kind == OpTxn {
				list = branch[i].Txn.compares(list)
			}
		}
	}
	return list
}

// run appends the operations of the chosen branches to e.steps. It returns a TxnResult with an
// empty entry for each operation, to be filled in later.
func (e *Evaluation) run(t *Txn) *TxnResult {
	res := &TxnResult{Succeeded: e.holdAll(t.Compares)}
	ops := t.Branch(res.Succeeded)
	res.Ops = make([]OpResult, len(ops))
	for i := range ops {
		out := &res.Ops[i]
		if out.Kind = ops[i].Kind; out.Kind == OpTxn {
			out.Txn = e.run(ops[i].Txn)
		} else {
			e.steps = append(e.steps, step{Op: &ops[i], result: out})
		}
	}
	return res
}

func (e *Evaluation) holdAll(cs []Compare) bool {
	for i := range cs {
		c := &cs[i]
		ok, _ := c.holds(func(f func(*KeyValue) bool) error {
			for i := range e.seen[c] {
				if !f(&e.seen[c][i]) {
					break
				}
			}
			return nil
		})
		if !ok { // one false compare decides the branch, so add only its span to the read set
			e.readSet = append(e.readSet, c.Span)
			return false
		}
	}
	for i := range cs {
		e.readSet = append(e.readSet, cs[i].Span)
	}
	return true
}

// Update computes the transaction's writes, and the read set that they depend on. A read-only
// transaction has no writes.
//
// If a write depends on existing data, this method reads the data from the snapshot that the
// compares used.
//
// The method also executes the reads that ask for a specific revision. Such a read can fail, and a
// failure must reject the transaction before anything is written.
func (e *Evaluation) Update(read Reads) (*Update, error) {
	u := &Update{Reads: e.readSet}
	whole, err := e.wholeSpans(read)
	if err != nil {
		return nil, err
	}
	found, err := e.find(read, whole != nil)
	if err != nil {
		return nil, err
	}
	for _, span := range whole {
		u.Writes = append(u.Writes, Write{Key: span.Start, End: span.End, Delete: true})
	}
	var deleted []base.Span
	for i := range e.steps {
		s, was := &e.steps[i], []KeyValue(nil)
		if found[i] != nil {
			was = found[i].KVs
			u.Reads = append(u.Reads, s.Span)
		}
		switch s.Kind {
		case OpRange:
			if s.Range.At != 0 {
				res, err := read([]Op{*s.Op})
				if err != nil {
					return nil, err
				}
				s.result.Range, s.done = res[0], true
			}
		case OpPut:
			if len(was) == 0 && (s.IgnoreValue || s.IgnoreLease) {
				e.steps = e.steps[:i+1] // the later puts attach nothing
				return nil, errNoKeyToKeep()
			}
			w := Write{Key: s.Span.Start, Value: s.Value, Lease: s.Lease}
			if s.IgnoreLease {
				w.Lease = was[0].Lease
			}
			if s.IgnoreValue {
				w.Value = was[0].Value
			}
			if s.PrevKV {
				s.result.Prev = was
			}
			u.Writes = append(u.Writes, w)
		case OpDelete:
			for _, kv := range was {
				if covered(kv.Key, deleted) {
					continue // an earlier operation of this transaction already deletes this key
				}
				s.result.Deleted++
				if s.PrevKV {
					s.result.Prev = append(s.result.Prev, kv)
				}
				if !covered(kv.Key, whole) {
					u.Writes = append(u.Writes, Write{Key: kv.Key, Delete: true})
				}
			}
			if found[i] == nil && s.DeletesSpan() {
				s.uncounted = s.Span.Without(deleted...)
			}
			deleted = append(deleted, s.Span)
		}
	}
	if len(u.Writes) > MaxOps {
		return nil, fault.New(fault.TooLarge,
			"the transaction would write more than %d keys across several ranges; nothing was written", MaxOps).
			WithRemedy("write fewer keys at a time")
	}
	return u, nil
}

// Attachments returns the puts of the chosen branches that attach their keys to a key lease.
func (e *Evaluation) Attachments() (puts []*Op) {
	for _, s := range e.steps {
		if s.Lease != 0 {
			puts = append(puts, s.Op)
		}
	}
	return puts
}

// Exceeds reports whether the spans hold more than `limit` keys in total. It examines only that
// many keys of each range, and deleted keys may count too.
func Exceeds(read Reads, spans []base.Span, limit int64) (bool, error) {
	counts := make([]Op, len(spans))
	for i, span := range spans {
		counts[i] = Op{Kind: OpRange, Span: span}
		counts[i].Range = RangeOptions{CountOnly: true, NoCount: true, Limit: limit + 1}
	}
	found, err := read(counts)
	for i := range found {
		if limit -= found[i].Count; found[i].More {
			return true, err
		}
	}
	return limit < 0, err
}

// maxListedBytes limits the memory that wholeSpans spends on keys that it may not need.
const maxListedBytes = 2 << 20

// wholeSpans returns the spans that the transaction deletes, if they hold too many keys to list.
func (e *Evaluation) wholeSpans(read Reads) (spans []base.Span, err error) {
	limit := cmp.Or(e.MaxListed, MaxOps)
	for _, s := range e.steps {
		if s.DeletesSpan() {
			spans = append(spans, s.Span)
		} else if s.Kind != OpRange {
			limit--
		}
	}
	if spans == nil {
		return nil, nil
	}
	spans, limit = base.Union(spans), max(limit, 0)
	many, err := Exceeds(read, spans, limit)
	if err != nil || !many {
		return nil, err
	}
	// Most of the keys may be deleted already. Scanning them is slow, so `find` reuses the result.
	listed := []KeyValue{}
	for _, span := range spans {
		op := readOp(span, false)
		op.Range.NoCount, op.Range.Limit = true, limit+1-int64(len(listed))
		op.Range.Bytes = maxListedBytes / int64(len(spans))
		found, err := read([]Op{op})
		if err != nil {
			return nil, err
		}
		if listed = append(listed, found[0].KVs...); found[0].More || int64(len(listed)) > limit {
			return spans, nil
		}
	}
	e.listed = listed
	return nil, nil
}

// find reads the existing keys that the transaction's writes depend on. It returns one result for
// each step of the transaction. The result is nil for a step that needs no keys. If `whole` is set,
// the delete of a span needs its keys only in order to return them.
func (e *Evaluation) find(read Reads, whole bool) ([]*RangeResult, error) {
	found := make([]*RangeResult, len(e.steps))
	var reads []Op
	var of []int
	for i := range e.steps {
		s := &e.steps[i]
		if e.listed != nil && s.DeletesSpan() && !s.PrevKV {
			outside := func(kv KeyValue) bool { return !s.Span.ContainsKey(kv.Key) }
			found[i] = &RangeResult{KVs: slices.DeleteFunc(slices.Clone(e.listed), outside)}
			continue
		}
		// A put with a lease needs no data, but must conflict with the end of its lease.
		if s.Kind == OpDelete && !empty(s.Span) && (!whole || s.PrevKV || s.Span.IsPoint()) ||
			s.Kind == OpPut && (s.IgnoreValue || s.IgnoreLease || s.PrevKV || s.Lease != 0) {
			reads, of = append(reads, readOp(s.Span, s.IgnoreValue || s.PrevKV)), append(of, i)
		}
	}
	if len(reads) > 0 {
		res, err := read(reads)
		if whole && fault.KindOf(err) == fault.TooLarge {
			return nil, fault.Wrap(fault.TooLarge, err, "cannot return all deleted keys, so nothing was deleted").
				WithRemedy("delete without prev_kv, as `etcdctl del --prefix` and `almanac kv del --prefix` do")
		}
		if err != nil {
			return nil, err
		}
		for i := range res {
			found[of[i]] = &res[i]
		}
	}
	return found, nil
}

// Finish executes the transaction's remaining reads at the commit timestamp. It also counts the
// keys of the spans that were deleted as a whole.
//
// A read must not see what later operations of the same transaction write. If a later operation
// writes a key, Finish therefore reads that key at the timestamp `before`, just below the commit
// timestamp.
func (e *Evaluation) Finish(before base.Timestamp, read Reads) error {
	var ops []Op
	ends := make([]int, len(e.steps)) // ends[i] is the length of ops after the reads of step i were appended
	for i := range e.steps {
		if s := &e.steps[i]; s.Kind == OpRange && !s.done {
			ops = e.appendRead(ops, i, before)
		}
		for _, span := range e.steps[i].uncounted {
			ops = append(ops, Op{Kind: OpRange, Span: span, Range: RangeOptions{At: before, CountOnly: true}})
		}
		ends[i] = len(ops)
	}
	if len(ops) == 0 {
		return nil
	}
	results, err := read(ops)
	if err != nil {
		return err
	}
	from := 0
	for i, end := range ends {
		switch s := &e.steps[i]; {
		case end == from:
		case s.Kind == OpDelete:
			s.result.Deleted = s.Range.Merge(results[from:end]).Count
		case end == from+1:
			s.result.Range = results[from]
		default:
			s.result.Range = s.Range.Merge(results[from:end])
		}
		from = end
	}
	return nil
}

// appendRead appends to ops the reads that execute the step e.steps[at]. The step must see the
// writes of earlier steps, but not those of later steps.
//
// If both earlier and later steps write to the step's span, the read is split into pieces:
//   - Keys that earlier steps write are read at the commit timestamp.
//   - All other keys are read at the timestamp `before`, just below the commit timestamp.
//
// This is correct because a transaction writes each key at most once.
func (e *Evaluation) appendRead(ops []Op, at int, before base.Timestamp) []Op {
	read := *e.steps[at].Op
	if read.Range.At != 0 || len(e.written(e.steps[at+1:], read.Span)) == 0 {
		return append(ops, read)
	}
	whole, rest := read.Range, read.Span
	earlier := e.written(e.steps[:at], read.Span)
	if len(earlier) > 0 {
		whole = whole.Part(0)
	}
	add := func(span base.Span, at base.Timestamp) {
		if !empty(span) {
			part := Op{Kind: OpRange, Span: span, Range: whole}
			part.Range.At = at
			ops = append(ops, part)
		}
	}
	for _, w := range earlier {
		if bytes.Compare(w.Start, rest.Start) > 0 {
			add(base.Span{Start: rest.Start, End: w.Start}, before)
			rest.Start = w.Start
		}
		if len(w.End) == 0 || len(rest.End) > 0 && bytes.Compare(w.End, rest.End) >= 0 {
			add(rest, 0)
			return ops
		}
		if bytes.Compare(w.End, rest.Start) > 0 {
			add(base.Span{Start: rest.Start, End: w.End}, 0)
			rest.Start = w.End
		}
	}
	add(rest, before)
	return ops
}

// written returns the spans that the given steps write, sorted by start key. It omits spans that
// lie entirely outside the span `in`.
func (*Evaluation) written(steps []step, in base.Span) (spans []base.Span) {
	for i := range steps {
		if s := &steps[i]; s.Kind != OpRange && !empty(s.Span) && s.Span.Overlaps(in) {
			spans = append(spans, s.Span)
		}
	}
	slices.SortFunc(spans, func(a, b base.Span) int { return bytes.Compare(a.Start, b.Start) })
	return spans
}
