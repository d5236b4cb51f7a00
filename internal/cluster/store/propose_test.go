package store

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A command that does not fit into a message could never reach the followers.
func TestOversizedCommandIsRejectedImmediately(t *testing.T) {
	c := newCluster(t, 1, nil)
	_, err := await(t, func(done func(command.Result, error)) {
		c.members[0].store.Propose(0, base.DefaultRange, make([]byte, transport.MaxMessage), 0, done)
	})
	if fault.KindOf(err) != fault.TooLarge {
		t.Error(err)
	}
}

// Responses to reads and writes reach the caller even if they exceed the maximum message size.
func TestLargeResponsesReachCaller(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	const n, size = 32, 1_000_000
	for i := range n {
		c.put(fmt.Sprintf("big/%02d", i), string(bytes.Repeat([]byte{byte(i)}, size)))
	}
	span := base.Span{Start: key("big/"), End: keys.User(base.DefaultKeyspace, []byte("big0"))}
	kvs := func(what string, list []mvcc.KeyValue) {
		if len(list) != n {
			t.Fatalf("%s: %d keys, not %d", what, len(list), n)
		}
		for i, kv := range list {
			if len(kv.Value) != size || kv.Value[size-1] != byte(i) {
				t.Fatalf("%s: value %d has %d bytes", what, i, len(kv.Value))
			}
		}
	}
	leader := c.leader(base.DefaultRange)
	follower := c.members[leader.id%3]
	read := (&wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: span}}}).Append(nil)
	body, err := await(t, func(done func([]byte, error)) {
		follower.peers.Call(leader.id, wire.MethodRead, base.DefaultRange, read, patience, done)
	})
	var reply wire.ReadReply
	if err == nil {
		err = reply.Decode(body)
	}
	if err != nil {
		t.Fatal(err)
	}
	kvs("a read", reply.Results[0].KVs)

	env, err := command.Encode(command.Header{Kind: command.KindTxn, SpanEpoch: 1},
		&mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpDelete, Span: span, PrevKV: true}}})
	if err != nil {
		t.Fatal(err)
	}
	body, err = await(t, func(done func([]byte, error)) {
		follower.peers.Call(leader.id, wire.MethodPropose, base.DefaultRange, env, patience, done)
	})
	if err != nil {
		t.Fatalf("the delete was done, and its caller hears: %v", err)
	}
	res, err := command.DecodeResult(body)
	if err != nil {
		t.Fatal(err)
	}
	kvs("a delete", res.Txn.Ops[0].Prev)
}
