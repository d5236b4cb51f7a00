package leases_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/leases"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

const (
	ks = base.DefaultKeyspace
	id = 7 // in the first range, like the keys below "m"; the other keys are on the second node
)

func key(name string) []byte { return keys.User(ks, []byte(name)) }

type rig struct {
	*testing.T
	*routertest.Cluster
	leases *leases.Leases
}

func newRig(t *testing.T) *rig {
	r := &rig{T: t, Cluster: routertest.New(t, "m")}
	r.leases = r.Leases[0]
	r.must(r.leases.Grant(t.Context(), ks, id, 600, "ann"))
	return r
}

func (r *rig) must(_ any, err error) {
	r.Helper()
	if err != nil {
		r.Fatal(err)
	}
}

func (r *rig) put(lease int64, names ...string) error {
	txn := &mvcc.Txn{}
	for _, name := range names {
		txn.Then = append(txn.Then, mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key(name)), Lease: lease})
	}
	_, _, err := r.Txns[0].Txn(r.Context(), base.RequestAttempt{}, txn)
	return err
}

// keysAt returns the names of all keys at a timestamp; 0 means now.
func (r *rig) keysAt(at base.Timestamp) (names string) {
	r.Helper()
	found, _, err := r.Routers[0].Range(r.Context(), []mvcc.Op{{Kind: mvcc.OpRange, Span: keys.KeyspaceSpan(ks)}}, at, false)
	r.must(nil, err)
	for _, kv := range found[0].KVs {
		names += string(keys.UserKey(kv.Key))
	}
	return names
}

func (r *rig) lastChange(name string) base.Timestamp {
	history := wire.Read{Span: base.PointSpan(key(name)), Options: mvcc.RangeOptions{History: true}}
	reply, err := r.Routers[0].Read(r.Context(), wire.ReadRequest{Reads: []wire.Read{history}})
	r.must(nil, err)
	return reply.Results[0].KVs[0].ModRevision
}

func TestRevokeDeletesKeysOfAllRangesAtOneRevision(t *testing.T) {
	r := newRig(t)
	for _, name := range []string{"a", "b", "y", "z"} {
		r.must(nil, r.put(id, name))
	}
	r.must(nil, r.put(0, "b", "y"))
	info, err := r.leases.Inspect(t.Context(), ks, id, "", true)
	if err != nil || fmt.Sprintf("%q", info.Keys) != fmt.Sprintf("%q", [][]byte{key("a"), key("z")}) || info.TTL != 600 {
		t.Fatalf("got %+v, %v", info, err)
	}
	r.must(r.leases.Revoke(t.Context(), ks, id, ""))
	deleted := r.lastChange("a")
	if before, after := r.keysAt(deleted-1), r.keysAt(deleted); before != "abyz" || after != "by" || r.keysAt(0) != "by" {
		t.Errorf("the keys were %q before the deletion, and %q after it", before, after)
	}
	if err := r.put(id, "z"); !lease.IsNotFound(err) {
		t.Errorf("a put with the revoked lease: %v", err)
	}
	r.must(r.leases.Grant(t.Context(), ks, id, 600, ""))
}

// The put has added its key to the lease's list, and its commit arrives after the revocation.
func TestPutThatRacesWithRevokeLeavesNoKey(t *testing.T) {
	r := newRig(t)
	held := make(chan struct{}, 1)
	release := r.Delay(func(c *wire.Call) bool {
		m, err := command.Decode(c.Body)
		if c.Method != wire.MethodPropose || err != nil || m.Kind != command.KindUpdate ||
			m.Body.(*mvcc.Update).Writes[0].Lease == 0 {
			return false
		}
		select {
		case held <- struct{}{}:
		default:
		}
		return true
	})
	defer release()
	result := make(chan error)
	go func() { result <- r.put(id, "z") }()
	<-held
	r.must(r.leases.Revoke(t.Context(), ks, id, ""))
	release()
	if err := <-result; err == nil || r.keysAt(0) != "" {
		t.Errorf("the put returned %v, and left the keys %q", err, r.keysAt(0))
	}
}

// Many leases with keys in an unreachable range expire before one whose keys are all reachable.
func TestUnreachableRangeDelaysOnlyItsOwnLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{T: t, Cluster: routertest.New(t, "m", "t")}
		for id := range int64(300) {
			r.must(r.Leases[0].Grant(t.Context(), ks, 1+id, 5, ""))
			r.must(nil, r.put(1+id, fmt.Sprint("m", id)))
		}
		r.must(r.Leases[0].Grant(t.Context(), ks, 1000, 6, ""))
		r.must(nil, r.put(1000, "z"))
		resume := r.Delay(func(c *wire.Call) bool { return c.Range == r.Ranges[1].Range })
		defer resume()
		time.Sleep(8*time.Second + 1250*time.Millisecond) // A lease outlasts its TTL by that margin.
		if _, err := r.Leases[0].Inspect(t.Context(), ks, 1000, "", false); !lease.IsNotFound(err) {
			t.Errorf("2 s after its expiry, the lease with a reachable key is still there: %v", err)
		}
		resume()
		time.Sleep(10 * time.Second)
		if left := r.keysAt(0); left != "" {
			t.Errorf("the keys %s are left", left)
		}
	})
}

func TestRevokeDeletesMoreKeysThanOneTransactionHolds(t *testing.T) {
	r := newRig(t)
	for batch := range 8 {
		var names []string
		for i := range 100 {
			names = append(names, fmt.Sprintf("%c%d-%02000d", "by"[i%2], batch, i))
		}
		r.must(nil, r.put(id, names...))
	}
	r.must(r.leases.Revoke(t.Context(), ks, id, ""))
	if left := r.keysAt(0); left != "" {
		t.Errorf("%d bytes of keys are left", len(left))
	}
}

// The list has two pages, but only one key of each still carries the lease.
func TestOverwrittenKeysDoNotSplitTheRevision(t *testing.T) {
	r := newRig(t)
	r.must(nil, r.put(id, "a", "z"))
	for batch := range 2 {
		var names []string
		for i := range 100 {
			names = append(names, fmt.Sprintf("y%d-%04000d", batch, i))
		}
		r.must(nil, r.put(id, names...))
		r.must(nil, r.put(0, names...))
	}
	r.must(r.leases.Revoke(t.Context(), ks, id, ""))
	if a, z := r.lastChange("a"), r.lastChange("z"); a != z {
		t.Errorf("the keys were deleted at %d and %d", a, z)
	}
}

func TestListOfOverwrittenKeysIsPruned(t *testing.T) {
	r := newRig(t)
	r.must(nil, r.put(id, "a", "z"))
	for batch := range 8 {
		var names []string
		for i := range 100 {
			names = append(names, fmt.Sprintf("%c%d-%d", "by"[batch%2], batch, i))
		}
		r.must(nil, r.put(id, names...))
		r.must(nil, r.put(0, names...))
	}
	poll.Until(t, 20*time.Second, "a short list", func(ctx context.Context) error {
		read := wire.KeyLeasesRequest{Span: base.PointSpan(lease.Key(ks, id)), Limit: 1000}
		found, err := r.Routers[0].ReadLeases(ctx, read)
		if err == nil && len(found.Entries) > 500 {
			err = fmt.Errorf("the lease has %d entries", len(found.Entries))
		}
		return err
	})
	if info, err := r.leases.Inspect(t.Context(), ks, id, "", true); err != nil || len(info.Keys) != 2 {
		t.Errorf("got %q, %v", info.Keys, err)
	}
}

// The leases are in both ranges, and take several pages.
func TestListAndRenewCoverAllRanges(t *testing.T) {
	r := newRig(t)
	want := []int64{id}
	batches := [2]lease.Batch{}
	for i := range int64(2400) {
		want = append(want, int64("az"[i/1200])<<56+i)
		grant := lease.Op{Kind: lease.Grant, Lease: lease.Key(ks, want[i+1]), TTL: 600, User: "bob"}
		batches[i/1200].Ops = append(batches[i/1200].Ops, grant)
	}
	for i := range batches {
		span := base.PointSpan(batches[i].Ops[0].Lease)
		r.must(r.Routers[0].Propose(t.Context(), span, command.Header{Kind: command.KindLeases}, &batches[i]))
	}
	if got, _, err := r.leases.List(t.Context(), ks, ""); err != nil || !slices.Equal(got, want) {
		t.Errorf("listed %d leases, %v", len(got), err)
	}
	if got, _, err := r.leases.List(t.Context(), ks, "ann"); err != nil || !slices.Equal(got, want[:1]) {
		t.Errorf("listed %d leases of ann, %v", len(got), err)
	}
	renewed := make(chan error, len(want))
	for _, id := range want {
		r.Leases[1].Renew(ks, id, "", func(res leases.Renewed, err error) {
			if err == nil && res.TTL != 600 {
				err = fmt.Errorf("lease %x: %+v", id, res)
			}
			renewed <- err
		})
	}
	for range want {
		if err := <-renewed; fault.KindOf(err) != fault.Deadline { // a stream would retry a timeout
			r.must(nil, err)
		}
	}
}
