//go:build e2e && linux && amd64

package chaos

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// reader reads a key again and again at one node, which answers from its own replica.
type reader struct {
	allowed atomic.Int64 // reads that the node has answered
	last    atomic.Int64 // when the last one of them began, in ns since the test did
	denied  atomic.Int64 // reads that it has refused because of the user's rights
}

func (r *reader) work(ctx context.Context, began time.Time, kv *client.KV) {
	for ctx.Err() == nil {
		asked := time.Since(began)
		call, cancel := context.WithTimeout(ctx, time.Second)
		switch _, err := kv.Get(call, []byte("a"), client.Local()); {
		case err == nil:
			r.last.Store(int64(asked))
			r.allowed.Add(1)
		case client.ReasonOf(err) == "permission_denied":
			r.denied.Add(1)
		}
		cancel()
		proctest.Pause(ctx, 5*time.Millisecond)
	}
}

// TestRevokedPermissionIsEnforcedEverywhere revokes a user's read permission while that user reads
// on every node. One node is frozen, and another is partitioned from the other nodes but not from
// clients. No node may allow a read that starts after the revocation was acknowledged, not even the
// frozen node when it resumes.
func TestRevokedPermissionIsEnforcedEverywhere(t *testing.T) {
	c := newChaos(t, 5)
	ctx := poll.Context(t, time.Minute)
	if _, err := c.Client.KV.Put(ctx, []byte("a"), []byte("1")); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Client.Keyspaces.Alter(ctx,
		&almanacv1.KeyspacesAlterRequest{Name: "default", Replicas: new(uint32(len(c.Nodes)))}); err != nil {
		t.Fatal(err)
	}
	poll.Until(t, 30*time.Second, "a replica of the key on every node", func(ctx context.Context) string {
		ranges, err := c.Client.Cluster.Ranges(ctx, "default", "")
		return missing(err == nil && len(ranges) == 1 && len(ranges[0].GetReplicas()) == len(c.Nodes),
			"it is not there yet")
	})
	if _, err := c.Client.Access.CreateUser(ctx, &almanacv1.CreateUserRequest{
		User: &almanacv1.User{Name: "ann", Grants: []string{"read:default/a"}},
	}); err != nil {
		t.Fatal(err)
	}
	token := func(user string) string {
		r, err := c.Client.Access.CreateToken(ctx,
			&almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: user, User: user}})
		if err != nil {
			t.Fatal(err)
		}
		return r.GetSecret()
	}
	ann := token("ann")
	leader := c.Leader(base.SystemRange)
	root := c.NewClient(client.Options{Endpoints: []string{leader.Address}, Token: token("root"), Insecure: true})
	if r, err := root.Access.Set(ctx, true); err != nil || r.GetPending() != "" {
		t.Fatal(r, err)
	}

	began, readers := time.Now(), make([]*reader, len(c.Nodes))
	reading, stop := context.WithCancel(ctx)
	var work sync.WaitGroup
	defer work.Wait()
	defer stop()
	for i, n := range c.Nodes {
		readers[i] = &reader{}
		kv := c.NewClient(client.Options{Endpoints: []string{n.Address}, Token: ann, Insecure: true}).KV
		work.Go(func() { readers[i].work(reading, began, kv) })
	}
	each := func(what string, of []*reader, count func(*reader) int64) {
		poll.Until(t, 20*time.Second, what, func(context.Context) string {
			return missing(!slices.ContainsFunc(of, func(r *reader) bool { return count(r) == 0 }), "a node has none")
		})
	}
	each("reads at every node", readers, func(r *reader) int64 { return r.allowed.Load() })

	others := c.others(leader)
	frozen, alone := c.Nodes[others[0]-1], c.Nodes[others[1]-1]
	cut := make(map[link]int)
	for _, other := range c.others(alone) {
		cut[link{alone.Index, other}], cut[link{other, alone.Index}] = 100, 100
	}
	if err := c.net.worsen(cut); err != nil {
		t.Fatal(err)
	}
	pid := frozen.PID()
	frozen.Pause()
	defer frozen.Resume()
	if err := awaitState(pid, "T"); err != nil {
		t.Fatal(err)
	}
	before := readers[alone.Index-1].allowed.Load()
	r, err := root.Access.AlterUser(ctx,
		&almanacv1.AlterUserRequest{Name: "ann", RemoveGrants: []string{"read:default/a"}})
	acknowledged := time.Since(began)
	if err != nil || r.GetPending() != "" {
		t.Fatal(r, err)
	}
	if readers[alone.Index-1].allowed.Load() == before {
		t.Error("the node that was cut off has allowed no read since then, so it shows nothing")
	}
	frozen.Resume()
	denied := func(r *reader) int64 { return r.denied.Load() }
	each("refusals at the node that was frozen", readers[frozen.Index-1:frozen.Index], denied)
	if _, err := c.net.heal(); err != nil {
		t.Fatal(err)
	}
	each("refusals at every node", readers, denied)
	stop()
	work.Wait()
	for i, r := range readers {
		t.Logf("node %d allowed %d reads, the last of which began %v before the acknowledgement",
			i+1, r.allowed.Load(), (acknowledged - time.Duration(r.last.Load())).Round(time.Millisecond))
		if time.Duration(r.last.Load()) > acknowledged {
			t.Errorf("node %d allows a read that began after the acknowledgement", i+1)
		}
	}
}
