package client

import (
	"bytes"
	"cmp"
	"context"
	"strconv"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Relation is the comparison operator of a Compare.
type Relation uint8

// These are the comparison operators for a Compare.
const (
	Equal Relation = iota
	Greater
	Less
	NotEqual
)

// Compare is a condition of a transaction. A Compare on a span is true if it is true for every key
// in the span.
type Compare struct{ p *almanacv1.Compare }

// CompareVersion compares the key's Version with the given number. The Version counts the writes
// since the key was created, and is 0 if the key does not exist.
func CompareVersion(key []byte, r Relation, version int64) Compare {
	return compareNumber(almanacv1.Compare_TARGET_VERSION, key, r, version)
}

// CompareCreated compares the key's CreateRevision with the given revision. A key that does not
// exist has a CreateRevision of 0.
func CompareCreated(key []byte, r Relation, revision uint64) Compare {
	return compareNumber(almanacv1.Compare_TARGET_CREATE_REVISION, key, r, int64(revision))
}

// CompareModified compares the key's ModRevision with the given revision. A key that does not exist
// has a ModRevision of 0.
func CompareModified(key []byte, r Relation, revision uint64) Compare {
	return compareNumber(almanacv1.Compare_TARGET_MOD_REVISION, key, r, int64(revision))
}

// CompareValue compares the key's value with the given value, byte by byte. The comparison is false
// if the key does not exist.
func CompareValue(key []byte, r Relation, value []byte) Compare {
	return Compare{&almanacv1.Compare{
		Key: bytes.Clone(key), Value: bytes.Clone(value),
		Target: almanacv1.Compare_TARGET_VALUE, Relation: almanacv1.Compare_Relation(r),
	}}
}

// String formats the compare in the script syntax of "almanac txn". For a span, the text also
// includes the end key. An example:
//
//	orders/17 value = "paid"
func (c Compare) String() string {
	is := c.p.GetRelation().String() // fallback for a relation that this client does not know
	if known := [...]string{"=", ">", "<", "!="}; int(c.p.GetRelation()) < len(known) {
		is = known[c.p.GetRelation()]
	}
	what := strings.TrimPrefix(strings.TrimSuffix(strings.ToLower(c.p.GetTarget().String()), "_revision"), "target_")
	operand := strconv.FormatInt(c.p.GetNumber(), 10)
	if c.p.GetTarget() == almanacv1.Compare_TARGET_VALUE {
		operand = strconv.Quote(string(c.p.GetValue()))
	}
	if what == "version" && operand == "0" && is != ">" && is != "<" {
		if what, is, operand = "absent", "", ""; c.p.GetRelation() == almanacv1.Compare_RELATION_NOT_EQUAL {
			what = "exists"
		}
	}
	keys := word(c.p.GetKey())
	if end := c.p.GetEnd(); len(end) > 0 {
		keys += " to " + word(end)
	}
	return strings.TrimRight(keys+" "+what+" "+is+" "+operand, " ")
}

// word formats a key for use in an "almanac txn" script. It quotes the key if necessary.
func word(key []byte) string {
	text := string(key)
	quoted := strconv.Quote(text)
	if text == "" || quoted != `"`+text+`"` || strings.ContainsAny(text, " #'`‘’‚‛“”„‟«»‹›") {
		return quoted
	}
	return text
}

// Guard is a condition on keys that is attached to an event. It holds if all its compares hold.
type Guard struct {
	// Keyspace is the keyspace of the compared keys. If it is empty, [Tx.Publish] uses the keyspace
	// of the Tx that it is called on, and other calls use the default keyspace.
	Keyspace string
	Compares []Compare
}

// String formats the compares in the script syntax of "almanac txn". It omits the keyspace.
func (g Guard) String() string {
	texts := make([]string, len(g.Compares))
	for i, c := range g.Compares {
		texts[i] = c.String()
	}
	return strings.Join(texts, " and ")
}

func (g *Guard) proto() *almanacv1.Guard {
	if g.Keyspace == "" && len(g.Compares) == 0 {
		return nil
	}
	to := &almanacv1.Guard{Keyspace: g.Keyspace}
	for _, c := range g.Compares {
		to.Compares = append(to.Compares, c.p)
	}
	return to
}

func guard(from *almanacv1.Guard) (g Guard) {
	g.Keyspace = from.GetKeyspace()
	for _, c := range from.GetCompares() {
		g.Compares = append(g.Compares, Compare{c})
	}
	return g
}

func compareNumber(t almanacv1.Compare_Target, key []byte, r Relation, n int64) Compare {
	return Compare{
		&almanacv1.Compare{Key: bytes.Clone(key), Target: t, Relation: almanacv1.Compare_Relation(r), Number: n},
	}
}

// Op is an operation of a transaction.
type Op struct{ p *almanacv1.Op }

// OpRange reads a span of keys as the transaction sees them.
func OpRange(span Span, options RangeOptions) Op {
	return Op{&almanacv1.Op{Op: &almanacv1.Op_Range{Range: span.rangeRequest(options)}}}
}

// OpPut writes a key.
func OpPut(key, value []byte) Op {
	put := &almanacv1.PutRequest{Key: bytes.Clone(key), Value: bytes.Clone(value)}
	return Op{&almanacv1.Op{Op: &almanacv1.Op_Put{Put: put}}}
}

// OpDelete deletes the keys of a span.
func OpDelete(span Span) Op {
	return Op{&almanacv1.Op{Op: &almanacv1.Op_Delete{Delete: span.deleteRequest()}}}
}

// OpTxn is a nested transaction.
func OpTxn(t Txn) Op {
	return Op{&almanacv1.Op{Op: &almanacv1.Op_Txn{Txn: t.request()}}}
}

// Txn is an etcd-style conditional transaction. If all conditions in the If list hold, the
// operations in the Then list run. Otherwise the operations in the Else list run. The operations
// take effect atomically.
type Txn struct {
	If   []Compare
	Then []Op
	Else []Op
}

// TxnResult is the result of a Txn.
type TxnResult struct {
	Revision  uint64
	Succeeded bool       // all conditions held, so Then ran
	Results   []OpResult // in the order of the operations
}

// OpResult is the result of an Op. Only the field that matches the kind of operation is set. OpPut
// sets no field.
type OpResult struct {
	Range   *RangeResult // the result of OpRange
	Deleted int64        // the number of keys that OpDelete deleted
	Txn     *TxnResult   // set for a nested transaction (OpTxn)
}

// Txn atomically evaluates the conditions of t and runs the chosen operations.
func (kv *KV) Txn(ctx context.Context, t Txn) (*TxnResult, error) {
	r := t.request()
	if err := checkDeletes(r); err != nil {
		return nil, err
	}
	r.Keyspace = kv.keyspace
	if !t.reads() {
		r.RequestId = new(almanacv1.RequestId)
	}
	reply, err := kv.roundTrip(ctx, r.RequestId, Leader, t.firstKey(),
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Txn{Txn: r}})
	if err != nil {
		return nil, err
	}
	return txnResult(reply.GetTxn()), nil
}

// checkDeletes applies checkDelete to both branches of a transaction, at every depth.
func checkDeletes(r *almanacv1.TxnRequest) error {
	for _, ops := range [][]*almanacv1.Op{r.GetThen(), r.GetElse()} {
		for _, op := range ops {
			if err := cmp.Or(checkDelete(op.GetDelete()), checkDeletes(op.GetTxn())); err != nil {
				return err
			}
		}
	}
	return nil
}

// firstKey returns a key of the transaction to use for routing, or nil if there is none.
func (t Txn) firstKey() []byte {
	for _, c := range t.If {
		return c.p.GetKey()
	}
	for _, ops := range [][]Op{t.Then, t.Else} {
		for _, op := range ops {
			switch o := op.p.GetOp().(type) {
			case *almanacv1.Op_Put:
				return o.Put.GetKey()
			case *almanacv1.Op_Delete:
				return o.Delete.GetKey()
			case *almanacv1.Op_Range:
				return o.Range.GetKey()
			}
		}
	}
	return nil
}

// reads reports whether the transaction consists only of range reads, and so cannot write.
func (t Txn) reads() bool {
	for _, ops := range [][]Op{t.Then, t.Else} {
		for _, op := range ops {
			if op.p.GetRange() == nil {
				return false
			}
		}
	}
	return true
}

func (t Txn) request() *almanacv1.TxnRequest {
	r := &almanacv1.TxnRequest{}
	for _, c := range t.If {
		r.Compares = append(r.Compares, c.p)
	}
	for _, op := range t.Then {
		r.Then = append(r.Then, op.p)
	}
	for _, op := range t.Else {
		r.Else = append(r.Else, op.p)
	}
	return r
}

func txnResult(p *almanacv1.TxnResponse) *TxnResult {
	if p == nil {
		return nil
	}
	t := &TxnResult{Revision: p.GetRevision(), Succeeded: p.GetSucceeded()}
	for _, r := range p.GetResults() {
		var o OpResult
		switch {
		case r.GetRange() != nil:
			o.Range = rangeResult(r.GetRange())
		case r.GetDelete() != nil:
			o.Deleted = r.GetDelete().GetDeleted()
		case r.GetTxn() != nil:
			o.Txn = txnResult(r.GetTxn())
		}
		t.Results = append(t.Results, o)
	}
	return t
}
