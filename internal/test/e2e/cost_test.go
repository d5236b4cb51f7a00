//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/harness/workload"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// cost is what some requests took.
type cost struct {
	perSecond float64
	cpu       time.Duration // of all nodes and clients, for a request. Other programs on the machine change it least
}

// cpu returns the processor time that the nodes and this process have used; 0 where there is no
// /proc.
func (c *cluster) cpu() (used time.Duration) {
	pids := []int{os.Getpid()}
	for _, n := range c.Nodes {
		pids = append(pids, n.PID())
	}
	for _, pid := range pids {
		stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
		for _, field := range fields[min(11, len(fields)):min(13, len(fields))] { // utime and stime
			ticks, _ := strconv.Atoi(field)
			used += time.Duration(ticks) * 10 * time.Millisecond
		}
	}
	return used
}

// rounds is how often each work is measured, half of them each way.
const rounds = 8

func (c *cost) add(n cost) {
	c.perSecond += n.perSecond / (rounds / 2)
	c.cpu += n.cpu / (rounds / 2)
}

// measure has clients do something for a while.
func (c *cluster) measure(lasts time.Duration, seed, clients int, do func(context.Context, *rand.Rand) error) cost {
	c.t.Helper()
	var requests atomic.Int64
	before := c.cpu()
	tally, err := workload.Load{
		Clients: clients, Batch: 1, Warmup: lasts / 4, Duration: lasts, Seed: uint64(seed),
		Request: func(int) workload.Request {
			return func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
				requests.Add(1)
				return 1, do(ctx, random)
			}
		},
	}.Run(c.t.Context(), io.Discard)
	if err != nil || tally.Errors > 0 || tally.FirstError != nil {
		c.t.Fatal(tally.FirstError, err)
	}
	return cost{tally.PerSecond(), (c.cpu() - before) / time.Duration(requests.Load())}
}

// TestCostOfEncryption alternately measures client performance on a cluster with TLS on all
// connections and on one without TLS. It only reports the results.
func TestCostOfEncryption(t *testing.T) {
	lasts, err := time.ParseDuration(os.Getenv("ALMANAC_COST"))
	if err != nil {
		t.Skip("set ALMANAC_COST=3s, on a quiet machine")
	}
	dir := certs.Dir{Path: t.TempDir(), Now: time.Now}
	root := filepath.Join(dir.Path, certs.Root)
	if err := errors.Join(dir.NewAuthority(), dir.EnsureNode("localhost", "127.0.0.1", "::1"),
		dir.NewUser(root, certs.Root)); err != nil {
		t.Fatal(err)
	}
	plain, closed := start(t, 3), layOut(t, 3, "--certs", dir.Path)
	closed.Client = closed.NewClient(client.Options{Certs: root})
	closed.Form()
	value := make([]byte, 100)
	key := func(random *rand.Rand) []byte { return fmt.Appendf(nil, "%d", random.IntN(10_000)) }
	for name, do := range map[string]func(*client.Client, context.Context, *rand.Rand) error{
		"puts": func(c *client.Client, ctx context.Context, random *rand.Rand) error {
			_, err := c.KV.Put(ctx, key(random), value)
			return err
		},
		"gets": func(c *client.Client, ctx context.Context, random *rand.Rand) error {
			_, err := c.KV.Get(ctx, key(random))
			return err
		},
		"publishes": func(c *client.Client, ctx context.Context, _ *rand.Rand) error {
			_, err := c.Events.Publish(ctx, "mail", client.NewEvent{Payload: value})
			return err
		},
	} {
		var off, on cost
		for round := range rounds {
			c, of := plain, &off
			if (round+1)/2%2 == 1 {
				c, of = closed, &on
			}
			if _, err := c.Client.Events.CreateTopic(t.Context(), "mail",
				client.TopicOptions{IfNotExists: true}); err != nil {
				t.Fatal(err)
			}
			of.add(c.measure(lasts, round, 64, func(ctx context.Context, random *rand.Rand) error {
				return do(c.Client, ctx, random)
			}))
		}
		t.Logf("%s: %.0f/s in clear text, %.0f/s encrypted: %.3f; processor time %v and %v: %.3f",
			name, off.perSecond, on.perSecond, on.perSecond/off.perSecond, off.cpu, on.cpu,
			off.cpu.Seconds()/on.cpu.Seconds())
	}
}

// TestCostOfAccessControl measures the performance of a user with 200 grants, with access control
// alternately disabled and enabled. It only reports the results, so it runs only if ALMANAC_COST
// specifies the duration of each measurement.
func TestCostOfAccessControl(t *testing.T) {
	lasts, err := time.ParseDuration(os.Getenv("ALMANAC_COST"))
	if err != nil {
		t.Skip("set ALMANAC_COST=3s, on a quiet machine")
	}
	c := start(t, 3)
	ctx := t.Context()
	ann := &almanacv1.User{Name: "ann", Grants: []string{"publish:mail-*"}}
	for i := range 100 {
		ann.Grants = append(ann.Grants, fmt.Sprintf("read:default/%02d/*", i), fmt.Sprintf("write:default/%02d/*", i))
	}
	ann.Grants = ann.Grants[:200]
	if _, err := c.Client.Access.CreateUser(ctx,
		&almanacv1.CreateUserRequest{User: ann, Password: "pens"}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Client.Events.CreateTopic(ctx, "mail-a", client.TopicOptions{}); err != nil {
		t.Fatal(err)
	}
	token := func(user string) client.Options {
		r, err := c.Client.Access.CreateToken(ctx,
			&almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: user, User: user}})
		if err != nil {
			t.Fatal(err)
		}
		return client.Options{Token: r.GetSecret()}
	}
	root, user := c.NewClient(token("root")), c.NewClient(token("ann"))
	key := func(random *rand.Rand) []byte { return fmt.Appendf(nil, "%02d/%d", random.IntN(99), random.IntN(100)) }
	value := make([]byte, 100)
	works := []struct {
		name string
		do   func(context.Context, *rand.Rand) error
	}{
		{"puts", func(ctx context.Context, random *rand.Rand) error {
			_, err := user.KV.Put(ctx, key(random), value)
			return err
		}},
		{"gets", func(ctx context.Context, random *rand.Rand) error {
			_, err := user.KV.Get(ctx, key(random))
			return err
		}},
		{"publishes", func(ctx context.Context, _ *rand.Rand) error {
			_, err := user.Events.Publish(ctx, "mail-a", client.NewEvent{Payload: value})
			return err
		}},
	}
	for _, w := range works {
		var off, on cost
		for round := range rounds {
			closed := (round+1)/2%2 == 1 // off, on, on, off, …
			if _, err := root.Access.Set(poll.Context(t, 20*time.Second), closed); err != nil {
				t.Fatal(err)
			}
			of := &off
			if closed {
				of = &on
			}
			n := c.measure(lasts, round, 64, w.do)
			of.add(n)
		}
		t.Logf("%s: %.0f/s without access, %.0f/s with it: %.3f; processor time %v and %v: %.3f",
			w.name, off.perSecond, on.perSecond, on.perSecond/off.perSecond, off.cpu, on.cpu,
			off.cpu.Seconds()/on.cpu.Seconds())
	}
	t.Logf("logins: %.1f/s", c.measure(lasts, 0, 6, func(ctx context.Context, _ *rand.Rand) error {
		_, _, err := user.Access.Login(ctx, "ann", "pens", 0)
		return err
	}).perSecond)
}
