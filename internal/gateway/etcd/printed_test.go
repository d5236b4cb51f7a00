package etcd

import (
	"fmt"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// printings returns the numbers below and above a revision as which a program may print it.
func printings(revision int64) []int64 { return []int64{(revision - 1) / 10 * 10, revision/10*10 + 10} }

func (r *rig) mustRead(key string, o ...clientv3.OpOption) string {
	r.Helper()
	response, err := r.cli.Get(r.Context(), key, o...)
	if err != nil {
		r.Fatal(err)
	}
	values := ""
	for _, kv := range response.Kvs {
		values += string(kv.Value)
	}
	return values
}

// relation returns how a revision of a key compares with a number, in transactions with and without
// writes and in a nested one.
func (r *rig) relation(target clientv3.Cmp, n int64) (all string) {
	r.Helper()
	for _, relation := range []string{"<", "=", ">"} {
		c := clientv3.Compare(target, relation, n)
		plain, err := r.cli.Txn(r.Context()).If(c).Commit()
		if err != nil {
			r.Fatal(err)
		}
		nested, err := r.cli.Txn(r.Context()).
			Then(clientv3.OpTxn([]clientv3.Cmp{c}, []clientv3.Op{clientv3.OpPut("a-written", "")}, nil)).Commit()
		if err != nil || nested.Responses[0].GetResponseTxn().Succeeded != plain.Succeeded {
			r.Fatalf("%s %d is %v, but a nested transaction got %v, %v", relation, n, plain.Succeeded, nested, err)
		}
		if plain.Succeeded {
			all += relation
		}
	}
	return all
}

func TestPrintedRevisionActsAsItsOrigin(t *testing.T) {
	r, _ := newClusterRig(t, "c")
	put := func(key, value string) int64 {
		response, err := r.cli.Put(t.Context(), key, value)
		if err != nil {
			t.Fatal(err)
		}
		return response.Header.Revision
	}
	put("j", "j")
	at := put("k", "k")
	check := func(when string) {
		for _, n := range printings(at) {
			rev, all := clientv3.WithRev(n), clientv3.WithFromKey()
			got := fmt.Sprintln(
				r.relation(clientv3.ModRevision("k"), n), r.relation(clientv3.CreateRevision("k"), n),
				r.mustRead("k", rev), r.mustRead("b", rev, all),
				r.mustRead("b", all, clientv3.WithMinModRev(n), clientv3.WithMaxModRev(n)),
				r.mustRead("b", all, clientv3.WithMinCreateRev(n), clientv3.WithMaxCreateRev(n)))
			if got != "= = k jk k k\n" {
				t.Errorf("%s, %d printed as %d: %s", when, at, n, got)
			}
			w := <-r.cli.Watch(t.Context(), "b", rev, all)
			if len(w.Events) == 0 || w.Events[0].Kv.ModRevision != at {
				t.Errorf("%s, a watch from %d printed as %d: %+v", when, at, n, w)
			}
		}
		if got := r.relation(clientv3.ModRevision("k"), at-1) + r.relation(clientv3.ModRevision("k"), at+1); got != "><" {
			t.Errorf("%s, the revision compares with its neighbours as %q", when, got)
		}
	}
	check("with the whole history")
	if _, err := r.cli.Compact(t.Context(), printings(at)[1]); err != nil {
		t.Fatal(err)
	}
	check("after a compaction at the printed revision")
}

func TestUnalignedRevisionOfOldReleaseStaysExact(t *testing.T) {
	r, c := newClusterRig(t, "c")
	now, err := c.Routers[0].FreshTimestamp(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	write := func(key string, at int64, kind mvcc.OpKind, value string) {
		span := base.PointSpan(keys.User(base.DefaultKeyspace, []byte(key)))
		c.WriteAt(t, base.Timestamp(at), mvcc.Op{Kind: kind, Span: span, Value: []byte(value)})
	}
	aligned := int64(now) + base.TimestampStep
	below, above := printings(aligned)[0], printings(aligned)[1]
	write("hot", below, mvcc.OpPut, "1")
	write("hot", aligned, mvcc.OpPut, "2")
	write("hot", above, mvcc.OpDelete, "")
	write("low", below, mvcc.OpPut, "3")
	write("up", above, mvcc.OpPut, "4")
	write("again", below, mvcc.OpPut, "")
	write("again", aligned, mvcc.OpPut, "")
	for now <= base.Timestamp(above) && err == nil {
		now, err = c.Routers[0].FreshTimestamp(t.Context())
	}
	if _, err := r.cli.Put(t.Context(), "z", ""); err != nil { // a replica looks for no changes above its last write
		t.Fatal(err)
	}
	all := clientv3.WithFromKey()
	got := fmt.Sprintln(r.mustRead("b", all, clientv3.WithRev(below)), r.mustRead("b", all, clientv3.WithRev(above)),
		r.relation(clientv3.ModRevision("again"), below))
	if got != "13 34 >\n" {
		t.Errorf("reads at old revisions, and a compare with an outdated one: %s", got)
	}
	for _, from := range []int64{below, above} {
		w := <-r.cli.Watch(t.Context(), "b", all, clientv3.WithRev(from))
		if len(w.Events) == 0 || w.Events[0].Kv.ModRevision != from {
			t.Errorf("a watch from %d: %+v", from, w)
		}
	}
	compares := func() string {
		return r.relation(clientv3.ModRevision("low"), below) + r.relation(clientv3.ModRevision("up"), above) +
			r.relation(clientv3.CreateRevision("again"), below)
	}
	before := compares()
	if _, err := c.Routers[0].Compact(t.Context(), base.DefaultKeyspace, 0); err != nil {
		t.Fatal(err)
	}
	if after := compares(); before != "===" || after != before {
		t.Errorf("the keys compare with their revisions as %q, and after a compaction as %q", before, after)
	}
}
