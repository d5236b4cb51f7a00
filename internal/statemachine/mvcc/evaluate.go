package mvcc

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// A transaction whose keys are in several ranges can't be evaluated by one of them. A gateway does
// so: it finds out which operations run, and has their writes committed. The answer is the one that
// a single range would give.

// Reads does reads of kind OpRange. Those without a timestamp of their own are all at the same one.
type Reads func([]Op) ([]RangeResult, error)

// Evaluation is what a transaction does, by the state that its compares found.
type Evaluation struct {
	Result  *TxnResult
	steps   []step
	readSet []base.Span // whose keys decided so
	seen    map[*Compare][]KeyValue
}

// step is an operation that runs, and where its result goes.
type step struct {
	*Op
	result *OpResult
	done   bool
}

// Evaluate finds out which operations of a valid transaction run. It reads the keys of all compares
// at once, and nothing if there are none.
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

// compares adds the compares of a transaction and of those nested in it.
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

// run notes the operations that run, and returns the result that they will fill.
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
		if !ok { // whatever the others say
			e.readSet = append(e.readSet, c.Span)
			return false
		}
	}
	for i := range cs {
		e.readSet = append(e.readSet, cs[i].Span)
	}
	return true
}

// Update returns the writes of the transaction, and the reads on which they rest; no writes if it
// only reads. It reads what these need at the timestamp of the compares, and what the transaction
// itself reads at earlier ones: whatever refuses the transaction does so before anything is
// written.
func (e *Evaluation) Update(read Reads) (*Update, error) {
	u := &Update{Reads: e.readSet}
	found, err := e.find(read)
	if err != nil {
		return nil, err
	}
	var deleted []base.Span
	for i := range e.steps {
		s, was := &e.steps[i], []KeyValue(nil)
		if found[i] != nil {
			was = found[i].KVs
			if s.Kind == OpPut || !plant.On(plant.DeletesUnchecked) {
				u.Reads = append(u.Reads, s.Span)
			}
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
				return nil, errNoKeyToKeep()
			}
			w := Write{Key: s.Span.Start, Value: s.Value}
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
					continue // an earlier delete of this transaction has it
				}
				s.result.Deleted++
				if s.PrevKV {
					s.result.Prev = append(s.result.Prev, kv)
				}
				u.Writes = append(u.Writes, Write{Key: kv.Key, Delete: true})
			}
			deleted = append(deleted, s.Span)
		}
	}
	if n := len(u.Writes); n > MaxOps {
		return nil, errTooMany(int64(n))
	}
	return u, nil
}

// find reads what the writes of each step need; nil if that is nothing.
func (e *Evaluation) find(read Reads) ([]*RangeResult, error) {
	found := make([]*RangeResult, len(e.steps))
	var reads, counts []Op
	var of []int
	for i := range e.steps {
		s := &e.steps[i]
		if s.Kind == OpDelete && !empty(s.Span) || s.Kind == OpPut && (s.IgnoreValue || s.IgnoreLease || s.PrevKV) {
			reads, of = append(reads, readOp(s.Span, s.IgnoreValue || s.PrevKV)), append(of, i)
		}
		if s.Kind == OpDelete && !s.Span.IsPoint() && !empty(s.Span) {
			counts = append(counts, Op{Kind: OpRange, Span: s.Span, Range: RangeOptions{CountOnly: true}})
		}
	}
	if len(counts) > 0 { // a node must not read millions of keys only to find that they are too many
		res, err := read(counts)
		if err != nil {
			return nil, err
		}
		for i := range res {
			if n := res[i].Count; n > MaxOps {
				return nil, errTooMany(n)
			}
		}
	}
	if len(reads) > 0 {
		res, err := read(reads)
		if err != nil {
			return nil, err
		}
		for i := range res {
			found[of[i]] = &res[i]
		}
	}
	return found, nil
}

func errTooMany(keys int64) error {
	return fault.New(fault.TooLarge,
		"the transaction would write %d keys of several ranges, and may write %d; nothing was done", keys, MaxOps).
		WithRemedy("delete a part of the keys at a time")
}

// Finish does the reads of the transaction. They are at its commit timestamp, unless it writes a
// part of their keys later: before is the timestamp below, at which these are read.
func (e *Evaluation) Finish(before base.Timestamp, read Reads) error {
	var ops []Op
	ends := make([]int, len(e.steps)) // in ops, of the parts of each step
	for i := range e.steps {
		if s := &e.steps[i]; s.Kind == OpRange && !s.done {
			ops = e.appendRead(ops, i, before)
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
		switch s := &e.steps[i]; end - from {
		case 0:
		case 1:
			s.result.Range = results[from]
		default:
			s.result.Range = s.Range.Merge(results[from:end])
		}
		from = end
	}
	return nil
}

// appendRead adds the read of a step. If earlier steps write some of its keys and later ones
// others, it has several parts: each key is written once at most, so it is as after the transaction
// if an earlier step writes it, and else as before.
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

// written returns, in the order of their starts, what steps write in a span.
func (*Evaluation) written(steps []step, in base.Span) (spans []base.Span) {
	for i := range steps {
		if s := &steps[i]; s.Kind != OpRange && !empty(s.Span) && s.Span.Overlaps(in) {
			spans = append(spans, s.Span)
		}
	}
	slices.SortFunc(spans, func(a, b base.Span) int { return bytes.Compare(a.Start, b.Start) })
	return spans
}
