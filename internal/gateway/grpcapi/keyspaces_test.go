package grpcapi

import (
	"context"
	"fmt"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Keys in a keyspace other than the default are encoded in requests and decoded in responses.
func TestKeysRoundTripInNamedKeyspace(t *testing.T) {
	var got *mvcc.Txn
	r := &routes{txn: func(_ context.Context, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
		got = txn
		prev := []mvcc.KeyValue{{Key: txn.Then[0].Span.Start, Value: []byte("old")}}
		return &mvcc.TxnResult{Succeeded: true, Ops: []mvcc.OpResult{{Kind: mvcc.OpPut, Prev: prev}}}, 5, nil
	}}
	c := almanacv1.NewKVClient(serve(t, r, Limits{}))
	put, err := c.Put(testContext(t), &almanacv1.PutRequest{Keyspace: "other", Key: []byte("k"), PrevKv: true})
	if err != nil || string(put.PrevKv.Key) != "k" ||
		string(got.Then[0].Span.Start) != string(keys.User(300, []byte("k"))) {
		t.Errorf("%v, %v; it wrote %x", put, err, got.Then[0].Span.Start)
	}
}

func TestKeyspaces(t *testing.T) {
	r := threeNodes()
	c := almanacv1.NewKeyspacesClient(serve(t, r, Limits{}))
	list, err := c.List(testContext(t), &almanacv1.KeyspacesListRequest{})
	if err != nil || len(list.Keyspaces) != 3 || list.Keyspaces[0].Name != "default" || list.Keyspaces[0].Ranges != 2 ||
		list.Keyspaces[0].Replicas != 3 {
		t.Errorf("%v, %v", list, err)
	}
	one, err := c.Describe(testContext(t), &almanacv1.KeyspacesDescribeRequest{Name: "other"})
	if err != nil || one.Keyspace.KeyspaceId != 300 || one.Keyspace.Replicas != 1 || one.Keyspace.SplitBytes != 8<<20 ||
		one.Keyspace.Protocol != "raft" {
		t.Errorf("%v, %v", one, err)
	}
	_, err = c.Describe(testContext(t), &almanacv1.KeyspacesDescribeRequest{Name: "x"})
	wantReason(t, err, fault.NotFound)

	at := [][]byte{[]byte("m"), []byte("c")}
	if made, err := c.Create(testContext(t), &almanacv1.KeyspacesCreateRequest{Name: "other",
		SplitAt: at}); err != nil || !made.Created || made.Keyspace.Name != "other" {
		t.Errorf("%v, %v", made, err)
	}
	for _, x := range []struct {
		ask  *almanacv1.KeyspacesCreateRequest
		kind fault.Kind
	}{
		{&almanacv1.KeyspacesCreateRequest{}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a/b"}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a", Replicas: 2}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a", SplitBytes: new(uint64(8<<20 - 1))}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a", SplitBytes: new(uint64(1<<30 + 1))}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a", Ranges: 2, SplitAt: [][]byte{[]byte("m")}}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a", Ranges: 1002}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a", SplitAt: [][]byte{nil}}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a", SplitAt: [][]byte{[]byte("m"), []byte("m")}}, fault.Invalid},
		{&almanacv1.KeyspacesCreateRequest{Name: "a", SplitAt: [][]byte{make([]byte, 5000)}}, fault.TooLarge},
	} {
		r.asked = nil
		_, err := c.Create(testContext(t), x.ask)
		wantReason(t, err, x.kind)
		if detail(t, err).Remedy == "" || r.asked != nil {
			t.Errorf("%v: %v; placement was asked for %+v", x.ask, err, r.asked)
		}
	}
	altered, err := c.Alter(testContext(t),
		&almanacv1.KeyspacesAlterRequest{Name: "other", Replicas: new(uint32(3)), SplitAt: [][]byte{[]byte("g")}})
	if err != nil || altered.Keyspace.Name != "other" || r.split == nil ||
		string(r.split.Key) != string(keys.User(300, []byte("g"))) {
		t.Errorf("%v, %v, %+v", altered, err, r.split)
	}
	_, err = c.Alter(testContext(t),
		&almanacv1.KeyspacesAlterRequest{Name: "other", SplitBytes: new(uint64(8<<20 - 1))})
	wantReason(t, err, fault.Invalid)
	_, err = c.Delete(testContext(t), &almanacv1.KeyspacesDeleteRequest{})
	wantReason(t, err, fault.Invalid)
}

func TestSplitKeys(t *testing.T) {
	s := New(with(&routes{}, Options{Node: node{}}))
	for n, want := range map[uint32]string{
		0: `[]`, 1: `[]`, 2: `["\x80"]`, 3: `["UU" "\xaa\xaa"]`, 4: `["@" "\x80" "\xc0"]`,
	} {
		if cuts, err := s.keyspaces.splitKeys(n, nil); err != nil || fmt.Sprintf("%q", cuts) != want {
			t.Errorf("%d ranges: %q, %v; not %s", n, cuts, err, want)
		}
	}
}
