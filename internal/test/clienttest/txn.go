package clienttest

import (
	"bytes"
	"cmp"
	"slices"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// maxDepth is the maximum nesting depth of transactions.
const maxDepth = 16

// writes holds the keys that a list of operations puts or deletes.
type writes struct {
	puts    []string
	deletes []spanned
}

func (w *writes) deletesKey(key string) bool {
	return slices.ContainsFunc(w.deletes, func(r spanned) bool { return in(key, r) })
}

// add merges the writes in `more` into w. It fails if one of the two sets puts a key that the other
// set also puts or deletes.
func (w *writes) add(more writes) error {
	again := func(key string) bool { return slices.Contains(w.puts, key) || w.deletesKey(key) }
	if slices.ContainsFunc(more.puts, again) || slices.ContainsFunc(w.puts, more.deletesKey) {
		return invalid("duplicate key given in txn request")
	}
	w.puts, w.deletes = append(w.puts, more.puts...), append(w.deletes, more.deletes...)
	return nil
}

// checkTxn validates a transaction as a real node would. It returns the keys that could be written,
// in either branch.
func checkTxn(r *almanacv1.TxnRequest, depth int) (all writes, err error) {
	if depth > maxDepth {
		return all, invalid("transactions are nested more than 16 deep")
	}
	for _, c := range r.GetCompares() {
		if err := checkSpan(compared{c}); err != nil {
			return all, err
		}
		if c.GetTarget() > almanacv1.Compare_TARGET_LEASE || c.GetRelation() > almanacv1.Compare_RELATION_NOT_EQUAL ||
			min(int32(c.GetTarget()), int32(c.GetRelation())) < 0 {
			return all, invalid("a compare has an unknown target or relation")
		}
	}
	for _, ops := range [][]*almanacv1.Op{r.GetThen(), r.GetElse()} {
		var branch writes
		for _, op := range ops {
			one, err := checkOp(op, depth)
			if err == nil {
				err = branch.add(one)
			}
			if err != nil {
				return all, err
			}
		}
		all.puts, all.deletes = append(all.puts, branch.puts...), append(all.deletes, branch.deletes...)
	}
	return all, nil
}

// checkOp validates an operation as a real node would. It returns the keys that the operation could
// write.
func checkOp(op *almanacv1.Op, depth int) (writes, error) {
	misplaced := invalid("an operation sets a field that is not allowed inside a transaction")
	switch o := op.GetOp().(type) {
	case *almanacv1.Op_Range:
		if r := o.Range; r.GetKeyspace() != "" || r.GetConsistency() != 0 || r.GetRevision() != 0 ||
			r.GetMaxStalenessMs() != 0 || r.GetMaxVersionsBehind() != 0 || r.GetFromNodeId() != 0 || r.GetExplain() {
			return writes{}, misplaced
		}
		return writes{}, checkRange(o.Range)
	case *almanacv1.Op_Put:
		if r := o.Put; r.GetKeyspace() != "" || r.GetIfAbsent() || r.GetIfRevision() != 0 || r.GetRequestId() != nil {
			return writes{}, misplaced
		}
		return writes{puts: []string{string(o.Put.GetKey())}}, checkPut(o.Put)
	case *almanacv1.Op_Delete:
		if r := o.Delete; r.GetKeyspace() != "" || r.GetRequestId() != nil {
			return writes{}, misplaced
		}
		return writes{deletes: []spanned{o.Delete}}, checkSpan(o.Delete)
	case *almanacv1.Op_Txn:
		if r := o.Txn; r.GetKeyspace() != "" || r.GetRequestId() != nil {
			return writes{}, misplaced
		}
		return checkTxn(o.Txn, depth+1)
	}
	return writes{}, invalid("an operation of the transaction is empty")
}

func checkRange(r *almanacv1.RangeRequest) error {
	if r.GetLimit() < 0 {
		return invalid("the limit must not be negative")
	}
	return checkSpan(r)
}

func checkPut(r *almanacv1.PutRequest) error {
	switch err := checkSpan(onlyKey{r}); {
	case err != nil:
		return err
	case r.GetLease() != 0:
		return StatusError(codes.NotFound, "not_found", "the lease does not exist")
	case r.GetIfAbsent() && r.GetIfRevision() != 0:
		return invalid("if_absent and if_revision must not both be set")
	}
	return nil
}

// compared wraps a Compare so that it implements the interface `spanned`, which describes a set of
// keys.
type compared struct{ *almanacv1.Compare }

func (compared) GetPrefix() bool { return false }
func (compared) GetToEnd() bool  { return false }

// branches maps a transaction, and each transaction nested in it, to whether its comparisons are
// all true. All comparisons are evaluated before the first write.
type branches map[*almanacv1.TxnRequest]bool

func (b branches) decide(k keyspace, r *almanacv1.TxnRequest, revision uint64) {
	b[r] = !slices.ContainsFunc(r.GetCompares(), func(c *almanacv1.Compare) bool { return !k.holds(c, revision) })
	for _, op := range b.ops(r) {
		if nested := op.GetTxn(); nested != nil {
			b.decide(k, nested, revision)
		}
	}
}

// ops returns the operations of the branch that the transaction takes.
func (b branches) ops(r *almanacv1.TxnRequest) []*almanacv1.Op {
	if b[r] {
		return r.GetThen()
	}
	return r.GetElse()
}

// holds reports whether comparison c is true for every key in its span. If the span contains no
// keys, c is evaluated as for one missing key.
func (k keyspace) holds(c *almanacv1.Compare, revision uint64) bool {
	kvs := k.span(compared{c}, revision)
	if len(kvs) == 0 {
		return c.GetTarget() != almanacv1.Compare_TARGET_VALUE && relates(c, &almanacv1.KeyValue{})
	}
	return !slices.ContainsFunc(kvs, func(kv *almanacv1.KeyValue) bool { return !relates(c, kv) })
}

func relates(c *almanacv1.Compare, kv *almanacv1.KeyValue) bool {
	order := 0
	switch c.GetTarget() {
	case almanacv1.Compare_TARGET_VALUE:
		order = bytes.Compare(kv.GetValue(), c.GetValue())
	case almanacv1.Compare_TARGET_MOD_REVISION:
		order = cmp.Compare(int64(kv.GetModRevision()), c.GetNumber())
	case almanacv1.Compare_TARGET_CREATE_REVISION:
		order = cmp.Compare(int64(kv.GetCreateRevision()), c.GetNumber())
	case almanacv1.Compare_TARGET_LEASE:
		order = cmp.Compare(kv.GetLease(), c.GetNumber())
	default:
		order = cmp.Compare(kv.GetVersion(), c.GetNumber())
	}
	switch c.GetRelation() {
	case almanacv1.Compare_RELATION_GREATER:
		return order > 0
	case almanacv1.Compare_RELATION_LESS:
		return order < 0
	case almanacv1.Compare_RELATION_NOT_EQUAL:
		return order != 0
	}
	return order == 0
}

// run executes a transaction, taking the branches that b records. Each operation sees the effects
// of the operations before it.
func (k keyspace) run(r *almanacv1.TxnRequest, b branches, revision uint64) *almanacv1.TxnResponse {
	out := &almanacv1.TxnResponse{Revision: revision, Succeeded: b[r]}
	for _, op := range b.ops(r) {
		result := &almanacv1.OpResult{}
		switch o := op.GetOp().(type) {
		case *almanacv1.Op_Range:
			result.Result = &almanacv1.OpResult_Range{Range: k.read(o.Range, revision)}
		case *almanacv1.Op_Put:
			result.Result = &almanacv1.OpResult_Put{Put: k.put(o.Put, revision)}
		case *almanacv1.Op_Delete:
			result.Result = &almanacv1.OpResult_Delete{Delete: k.delete(o.Delete, revision)}
		case *almanacv1.Op_Txn:
			result.Result = &almanacv1.OpResult_Txn{Txn: k.run(o.Txn, b, revision)}
		}
		out.Results = append(out.Results, result)
	}
	return out
}
