package main

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// The runaway user sends runawayRate gets per second, against a limit of runawayLimit.
const runawayRate, runawayLimit = 10_000, 1_000

func (p *plan) limits() {
	p.overhead("limits", withAccess, withLimits, ratioAtMost(1.02))
	ph := phase{name: "runaway user"}
	alone := ph.add(neighborMeasure("a user alone", false))
	beside := ph.add(neighborMeasure("a user beside a runaway user", true))
	p.row("limits", "p99 of 500 puts/s beside a user who offers 10,000 gets/s against a limit of 1,000", seconds,
		beside.as("p99"), alone.as("p99"), ratioAtMost(2))
	p.row("limits", "gets per second that the runaway user is served", perSecond, beside.as("served"), ref{}, noTarget)
	p.phases = append(p.phases, ph)
}

// enableAccess turns access control on, and lets callers without credentials run the workloads.
func (c *cluster) enableAccess(ctx context.Context) error {
	db, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	user := &almanacv1.User{
		Name: "anonymous", Grants: []string{"read:default/*", "write:default/*", "publish:*", "manage:*", "view", "admin"},
	}
	if c.system == withLimits {
		user.RateRequests, user.RateBytes = 1<<30, 1<<40
		quota := &almanacv1.KeyspacesAlterRequest{Name: "default", QuotaBytes: new(uint64(1 << 40))}
		if _, err := db.Keyspaces.Alter(ctx, quota); err != nil {
			return err
		}
	}
	if _, err := db.Access.CreateUser(ctx, &almanacv1.CreateUserRequest{User: user}); err != nil {
		return err
	}
	root, err := c.openAs(ctx, db, "root")
	if err != nil {
		return err
	}
	_, err = root.Access.Set(ctx, true)
	return errors.Join(err, root.Close())
}

// openAs creates a token for a user, and returns a client that presents it.
func (c *cluster) openAs(ctx context.Context, admin *client.Client, user string) (*client.Client, error) {
	token, err := admin.Access.CreateToken(ctx,
		&almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: user, User: user}})
	if err != nil {
		return nil, err
	}
	return client.Open(ctx, client.Options{Endpoints: c.endpoints, Token: token.GetSecret()})
}

// neighborMeasure measures the latency of a user who has no limits.
func neighborMeasure(name string, runaway bool) measure {
	run := func(ctx context.Context, b *bench, c *cluster) (f figures, err error) {
		keys, err := c.keys(ctx, ownAPI, asShared, policy{})
		if err != nil {
			return nil, err
		}
		defer closeAll(keys.Stores)
		var other errgroup.Group
		var served workload.Tally
		if runaway {
			db, err := c.addRunaway(ctx)
			if err != nil {
				return nil, err
			}
			defer func() { _ = db.Close() }()
			get := func(ctx context.Context, _ *rand.Rand, n int) (int, error) {
				if _, err := db.KV.Get(ctx, []byte("ready")); client.ReasonOf(err) != client.ReasonRateLimited {
					return n, err
				}
				return 0, nil
			}
			load := workload.Load{
				Clients: 256, Batch: 1, Rate: runawayRate, Warmup: b.warmup, Duration: b.duration,
				Request: func(int) workload.Request { return get },
			}
			other.Go(func() (err error) {
				served, err = load.Run(ctx, io.Discard)
				return err
			})
		}
		keys.Op = workload.Put
		f, err = b.drive(ctx, c, workload.Load{Clients: 64, Batch: 1, Rate: 500, Seed: 1, Request: keys.Request})
		if err := errors.Join(err, other.Wait(), served.FirstError); err != nil {
			return nil, err
		}
		f["served"] = served.PerSecond()
		return f, nil
	}
	return measure{system: withAccess, name: name, run: run}
}

// addRunaway creates a user with a rate limit, and returns that user's client.
func (c *cluster) addRunaway(ctx context.Context) (*client.Client, error) {
	admin, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return nil, err
	}
	defer func() { _ = admin.Close() }()
	user := &almanacv1.User{Name: "runaway", Grants: []string{"read:default/*"}, RateRequests: runawayLimit}
	if _, err := admin.Access.CreateUser(ctx, &almanacv1.CreateUserRequest{User: user}); err != nil {
		return nil, err
	}
	return c.openAs(ctx, admin, user.Name)
}
