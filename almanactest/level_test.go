package almanactest_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// reportLevel makes w.c see the level in the returned variable.
func (w *workflows) reportLevel() (level *atomic.Uint32, asked *atomic.Int32) {
	level = new(atomic.Uint32)
	asked = new(atomic.Int32)
	w.intercept(func(_, reply any, send func() error) error {
		err := send()
		if r, ok := reply.(*almanacv1.LevelResponse); ok {
			asked.Add(1)
			r.Level = level.Load()
		}
		return err
	})
	return level, asked
}

func TestClientRequiresLevel9AndNoticesAFinalization(t *testing.T) {
	w := startWorkflows(t)
	level, asked := w.reportLevel()
	level.Store(8)
	c, key := w.c, []byte("k")
	calls := map[string]func(context.Context) error{
		"shared stream": func(ctx context.Context) error { return errorOf(c.KV.Put(ctx, key, nil)) },
		"unary":         func(ctx context.Context) error { return errorOf(c.Keyspaces.List(ctx)) },
		"task":          func(ctx context.Context) error { return errorOf(double.Enqueue(ctx, c, 1)) },
		"transaction": func(ctx context.Context) error {
			return errorOf(c.Update(ctx, func(tx *client.Tx) error {
				tx.Put(key, nil)
				return nil
			}))
		},
	}
	wantLevelError := func(err error) {
		t.Helper()
		equal(t, client.ReasonOf(err), client.ReasonUnimplemented)
		wantError(t, err, "has feature level 8, but this client needs level 9")
	}
	for _, call := range calls {
		wantLevelError(call(w.ctx))
	}
	wantLevelError(errorOf(c.Events.Subscribe(w.ctx, client.SubscribeOptions{Topic: "mail", Group: "g"})))
	wantLevelError(c.Serve(w.ctx, client.ServeOptions{}, doubler))
	equal(t, must(w.Client().KV.Get(w.ctx, key))(t), nil)

	asked.Store(0)
	must(c.Cluster.Status(w.ctx))(t)
	must(c.Cluster.Finalize(w.ctx))(t)
	equal(t, asked.Load(), 0)

	level.Store(9)
	for name, call := range calls {
		if err := call(w.ctx); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	equal(t, asked.Load(), 1)
}

// A node of 0.5.0 that has only just started is unavailable until it knows the level.
func TestClientWaitsUntilItsNodeKnowsTheLevel(t *testing.T) {
	w := startWorkflows(t)
	var asked atomic.Int32
	w.intercept(func(request, _ any, send func() error) error {
		if r, ok := request.(*almanacv1.LevelRequest); ok {
			equal(t, r.AtLeast, 9)
			if asked.Add(1) == 1 {
				return status.Error(codes.Unavailable, "this node does not know yet")
			}
		}
		return send()
	})
	var callers sync.WaitGroup
	for range 10 {
		callers.Go(func() { equal(t, errorOf(w.c.KV.Put(w.ctx, []byte("k"), nil)), nil) })
	}
	callers.Wait()
}
