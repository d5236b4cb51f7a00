package lease

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

func key(name string) []byte { return keys.User(base.DefaultKeyspace, []byte(name)) }

// rig is a range that owns the keys below "x", and the lease with the ID 7.
type rig struct {
	*testing.T
	Range
}

const id = 7

var leaseKey = Key(base.DefaultKeyspace, id)

func newRig(t *testing.T) *rig {
	r := &rig{t, Range{View: memengine.New(memengine.Options{}).NewBatch(true)}}
	r.Span = base.Span{Start: key(""), End: key("x")}
	r.want(Op{Kind: Grant, TTL: 5, User: "ann"}, Done)
	return r
}

func (r *rig) want(op Op, want Status) {
	r.Helper()
	r.At++
	op.Lease = leaseKey
	if res, err := (&Batch{Ops: []Op{op}}).Apply(&r.Range); err != nil || res[0].Status != want {
		r.Fatalf("%+v: got %+v, %v; want status %d", op, res, err, want)
	}
}

func (r *rig) write(name string, lease int64, by base.RequestAttempt) error {
	r.At++
	c := r.Commit
	c.Leases, c.RequestAttempt = &r.Range, by
	_, _, err := mvcc.Apply(r.View, mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key(name)), Lease: lease}), c)
	return err
}

func (r *rig) mustWrite(name string, lease int64) {
	r.Helper()
	if err := r.write(name, lease, base.RequestAttempt{}); err != nil {
		r.Fatal(err)
	}
}

// wantKeys checks the range's keys and the lease's entries, whose names are single letters.
func (r *rig) wantKeys(want, wantEntries string) {
	r.Helper()
	var got, gotEntries []byte
	found, err := mvcc.Range(r.View, r.Span, mvcc.RangeOptions{}, nil)
	for _, kv := range found.KVs {
		got = append(got, keys.UserKey(kv.Key)...)
	}
	entries, _, listErr := Entries(r.View, leaseKey, nil, 100)
	for _, e := range entries {
		gotEntries = append(gotEntries, keys.UserKey(e.Key)...)
	}
	if string(got) != want || string(gotEntries) != wantEntries || err != nil || listErr != nil {
		r.Fatalf("keys %q, entries %q (%v, %v); want %q and %q", got, gotEntries, err, listErr, want, wantEntries)
	}
}

func TestRevokeDeletesOnlyKeysThatStillCarryTheLease(t *testing.T) {
	r := newRig(t)
	for _, name := range []string{"a", "b", "c"} {
		r.mustWrite(name, id)
	}
	r.mustWrite("b", 0)
	r.want(Op{Kind: Revoke, Granted: 99}, Missing) // an earlier lease with the same ID
	r.wantKeys("abc", "abc")
	r.want(Op{Kind: Revoke, Granted: 1}, Done)
	r.wantKeys("b", "")
	r.want(Op{Kind: Grant, TTL: 5}, Done)
}

func TestEndingLeaseRejectsRenewalsAndAttachments(t *testing.T) {
	r := newRig(t)
	r.want(Op{Kind: Attach, Keys: [][]byte{key("y")}}, Done)
	r.want(Op{Kind: Expire, At: 1}, Ending)
	r.want(Op{Kind: Renew}, Missing)
	r.want(Op{Kind: Attach, Keys: [][]byte{key("z")}}, Missing)
	r.want(Op{Kind: Grant, TTL: 5}, Exists)
	if err := r.write("a", id, base.RequestAttempt{}); !IsNotFound(err) {
		t.Errorf("a put with an ending lease: %v", err)
	}
	r.wantKeys("", "y")
	r.want(Op{Kind: Release, Granted: 1, At: 1, Keys: [][]byte{key("y")}, Last: true}, Ending) // the entry is newer
	r.want(Op{Kind: Release, Granted: 1, At: r.At, Keys: [][]byte{key("y")}, Last: true}, Done)
	r.want(Op{Kind: Grant, TTL: 5}, Done)
}

func TestEntriesThatArriveDuringAPruningCountForTheNext(t *testing.T) {
	r := newRig(t)
	for range 2 * minPruned {
		r.want(Op{Kind: Attach, Keys: [][]byte{key("y")}}, Done)
	}
	for _, want := range []bool{true, false} {
		r.want(Op{Kind: Release, Granted: 1, Last: true, Examined: minPruned}, Done)
		if l, err := Get(r.View, leaseKey); err != nil || l.NeedsRelease() != want {
			t.Errorf("got %+v, %v", l, err)
		}
	}
}

func TestRevokeLeavesLockedKeysToATransaction(t *testing.T) {
	r := newRig(t)
	r.mustWrite("a", id)
	r.mustWrite("b", id)
	u := &mvcc.Update{Writes: []mvcc.Write{{Key: key("b")}}}
	if err := mvcc.LockUpdate(r.View, u, base.Holder{At: 9}, r.Commit); err != nil {
		t.Fatal(err)
	}
	r.Locked = true
	r.want(Op{Kind: Revoke, Granted: 1}, Ending)
	r.wantKeys("ab", "ab")
}

func TestOnlyTheOwnerRenewsAndAttaches(t *testing.T) {
	r := newRig(t)
	r.want(Op{Kind: Renew, User: "bob"}, NotOwner)
	r.want(Op{Kind: Renew, User: "ann"}, Done)
	r.want(Op{Kind: Renew}, Done)
	r.want(Op{Kind: Attach, User: "bob", Keys: [][]byte{key("y")}}, NotOwner)
	put := &mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key("a")), Lease: id, LeaseUser: "bob"}
	if err := r.CheckLease(put); fault.KindOf(err) != fault.PermissionDenied {
		t.Errorf("bob's put: %v", err)
	}
	r.want(Op{Kind: Revoke, Granted: 1}, Done)
	r.want(Op{Kind: Grant, TTL: 5}, Done) // while access control is disabled
	r.want(Op{Kind: Renew, User: "bob"}, Done)
}

func TestRetriedGrantCreatesOneLease(t *testing.T) {
	r := newRig(t)
	r.want(Op{Kind: Revoke, Granted: 1}, Done)
	r.Request = base.RequestID{Client: 1, Number: 1}
	r.want(Op{Kind: Grant, TTL: 5}, Done)
	r.want(Op{Kind: Grant, TTL: 5}, Done)
	r.Request.Number++
	r.want(Op{Kind: Grant, TTL: 5}, Exists)
}

// Every attempt of a put has the same result, although the lease comes and goes between them.
func TestRetriedPutKeepsItsResult(t *testing.T) {
	r := newRig(t)
	accepted := base.RequestAttempt{Request: base.RequestID{Client: 1, Number: 1}, IsRetry: true}
	rejected := base.RequestAttempt{Request: base.RequestID{Client: 1, Number: 2}, IsRetry: true}
	first := r.write("a", id, accepted)
	r.want(Op{Kind: Revoke, Granted: 1}, Done)
	if second := r.write("a", id, accepted); first != nil || second != nil {
		t.Errorf("the attempts of an accepted put: %v, %v", first, second)
	}
	first = r.write("b", id, rejected)
	r.want(Op{Kind: Grant, TTL: 5}, Done)
	if second := r.write("b", id, rejected); !IsNotFound(first) || !IsNotFound(second) {
		t.Errorf("the attempts of a rejected put: %v, %v", first, second)
	}
	r.wantKeys("", "")
}

func FuzzRecords(f *testing.F) {
	f.Add((&Lease{TTL: 5, Owner: "ann", Granted: 1, Renewed: 2}).Append(nil))
	f.Add((&Entry{At: 3, Early: true}).Append(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		if l, err := decodeLease(leaseKey, b); err == nil {
			var again Lease
			r := codec.NewReader(l.Append(nil))
			if again.Read(&r); !bytes.Equal(again.Append(nil), l.Append(nil)) || CheckRecord(leaseKey, nil, b) != nil {
				t.Errorf("%+v became %+v", l, again)
			}
		}
		if _, err := decodeEntry(nil, b); (err == nil) != (CheckRecord(leaseKey, []byte{entryTag, 'k'}, b) == nil) {
			t.Errorf("CheckRecord disagrees with %v", err)
		}
	})
}
