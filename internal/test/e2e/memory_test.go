//go:build e2e

package e2e

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// overhead is how much memory a node may use beyond --memory. The program itself takes about 26
// MiB, mapped from its file. Arriving messages are not counted, and large values create garbage
// faster than it is collected, above all while other programs have the processors: we have seen
// a leader of large values 43 MiB above its budget.
const overhead = 96 << 20

// Invariant 10: nodes stay within their memory budget regardless of what clients request. They
// reject requests that do not fit as busy or too large, and work normally afterwards.
func TestMemoryStaysWithinBudget(t *testing.T) {
	tier.Long(t)
	for _, mib := range []int{128, 512} {
		t.Run(fmt.Sprintf("%dMiB", mib), func(t *testing.T) {
			tier.NeedProcesses(t)
			if runtime.GOOS != "linux" {
				t.Skip("reads what the nodes have resident from /proc, which only Linux has")
			}
			c := &cluster{t: t, Cluster: proctest.NewCluster(t, localcluster.Options{
				Binary: binary, Dir: t.TempDir(), Nodes: 3, Memory: fmt.Sprintf("%dMiB", mib),
			})}
			c.Form()
			held := watchMemory(t, c)
			l := &greed{t: t, c: c, outcomes: make(map[client.Reason]int)}
			l.run(25*time.Second, 20_000)
			for i, n := range c.Nodes {
				peak := held[i].Load()
				t.Logf("node %d: at most %d MiB resident of %d MiB", n.Index, peak>>20, mib)
				if !n.Running() {
					t.Errorf("node %d ended", n.Index)
				}
				if peak > int64(mib)<<20+overhead {
					t.Errorf("node %d took %d MiB, above its budget of %d MiB and %d MiB of overhead",
						n.Index, peak>>20, mib, overhead>>20)
				}
			}
			t.Logf("%d done, failures %v", l.done.Load(), l.outcomes)
			for reason, n := range l.outcomes {
				switch reason {
				case client.ReasonBusy, client.ReasonTooLarge, client.ReasonDeadline, client.ReasonUnknownOutcome:
				default:
					t.Errorf("%d requests failed with %s, which is not for lack of room", n, reason)
				}
			}
			c.Healthy(len(c.Nodes))
			if _, err := c.Client.KV.Put(poll.Context(t, 10*time.Second), []byte("after"), []byte("v")); err != nil {
				t.Errorf("a put when it is over: %v", err)
			}
		})
	}
}

// watchMemory measures the resident memory of the nodes until the test ends. It returns their
// peaks, in the order of the nodes.
func watchMemory(t *testing.T, c *cluster) []*atomic.Int64 {
	peaks := make([]*atomic.Int64, len(c.Nodes))
	for i, n := range c.Nodes {
		peak := new(atomic.Int64)
		peaks[i] = peak
		path := fmt.Sprintf("/proc/%d/statm", n.PID())
		go func() {
			for proctest.Pause(t.Context(), 20*time.Millisecond) {
				b, _ := os.ReadFile(path)
				if f := strings.Fields(string(b)); len(f) > 1 {
					pages, _ := strconv.ParseInt(f[1], 10, 64)
					peak.Store(max(peak.Load(), pages*int64(os.Getpagesize())))
				}
			}
		}()
	}
	return peaks
}

// greed is a load that needs more memory than small nodes have.
type greed struct {
	t             *testing.T
	c             *cluster
	done, pending atomic.Int64

	mu       sync.Mutex
	outcomes map[client.Reason]int
}

// note counts the result of a request.
func (g *greed) note(ctx context.Context, err error) {
	if ctx.Err() != nil {
		return
	}
	if err == nil {
		g.done.Add(1)
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	var e *client.Error
	if errors.As(err, &e) {
		g.outcomes[e.Reason]++
	} else {
		g.outcomes[client.Reason(err.Error())]++
	}
	if e != nil && e.Reason != client.ReasonBusy && g.outcomes[e.Reason] == 1 {
		g.t.Logf("first %s: %v", e.Reason, err)
	}
}

// subscribe joins a new group, grants 10,000 credits, and reads nothing.
func (g *greed) subscribe(address string) {
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		g.t.Fatal(err)
	}
	g.t.Cleanup(func() { _ = conn.Close() })
	s, err := almanacv1.NewEventsClient(conn).Subscribe(g.t.Context())
	if err == nil {
		err = s.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{
			Open: &almanacv1.SubscribeOpen{Topic: "due", Group: rand.Text(), Credits: 10_000},
		}})
	}
	if err != nil {
		g.t.Fatal(err)
	}
}

// run starts writers of large values, publishers of pending events and of large due events,
// subscribers that never read, and readers of everything. It goes on for d, and until so many
// events are pending.
func (g *greed) run(d time.Duration, pending int64) {
	ctx, stop := context.WithCancel(g.t.Context())
	defer stop()
	for _, topic := range []string{"pending", "due"} {
		if _, err := g.c.Client.Events.CreateTopic(poll.Context(g.t, 10*time.Second), topic,
			client.TopicOptions{IfNotExists: true}); err != nil {
			g.t.Fatal(err)
		}
	}
	for i := range 12 {
		g.subscribe(g.c.Nodes[i%len(g.c.Nodes)].Address)
	}
	large, small := make([]byte, 512<<10), make([]byte, 256)
	_, _ = rand.Read(large)
	var wg sync.WaitGroup
	each := func(n int, f func(ctx context.Context, c *client.Client, i, turn int) error) {
		for i := range n {
			c := g.c.NewClient(client.Options{})
			wg.Go(func() {
				for turn := 0; ctx.Err() == nil; turn++ {
					call, cancel := context.WithTimeout(ctx, 10*time.Second)
					err := f(call, c, i, turn)
					cancel()
					g.note(ctx, err)
				}
			})
		}
	}
	each(24, func(ctx context.Context, c *client.Client, i, turn int) error {
		_, err := c.KV.Put(ctx, fmt.Appendf(nil, "large/%d/%d", i, turn%4), large)
		return err
	})
	each(16, func(ctx context.Context, c *client.Client, _, _ int) error {
		_, err := c.KV.Range(ctx, client.Prefix([]byte("large/")), client.RangeOptions{})
		return err
	})
	each(8, func(ctx context.Context, c *client.Client, _, _ int) error {
		events := make([]client.NewEvent, 500)
		for i := range events {
			events[i] = client.NewEvent{Payload: small, Delay: time.Hour}
		}
		results, err := c.Events.Publish(ctx, "pending", events...)
		for i := range results {
			if results[i].Err == nil {
				g.pending.Add(1)
			}
		}
		return err
	})
	each(8, func(ctx context.Context, c *client.Client, _, _ int) error {
		_, err := c.Events.Publish(ctx, "due", client.NewEvent{Payload: large},
			client.NewEvent{Payload: large[:64<<10]})
		return err
	})
	proctest.Pause(ctx, d)
	poll.Until(g.t, d, fmt.Sprintf("%d pending events", pending), func(context.Context) string {
		if n := g.pending.Load(); n < pending {
			return fmt.Sprintf("there are %d", n)
		}
		return ""
	})
	stop()
	wg.Wait()
}
