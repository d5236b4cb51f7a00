//go:build e2e && linux && amd64

package chaos

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const (
	// The leader of a range sends each value twice, so its link allows about linkRate writes.
	linkBits   = 10_000_000
	valueBytes = 10_000
	linkRate   = 60
	// A collapse leaves less than a fifth of that. In a short run, responses arrive in bursts, and a
	// follower that has fallen behind takes up to half of the link afterwards.
	minOverloadedRate = 0.7 * linkRate
	minRecoveredRate  = 0.5 * linkRate

	saturatingCallers = 8
)

// tally counts what a load has done.
type tally struct{ writes, jobsStarted, jobsLost atomic.Int64 }

// overloadClient writes to one range with a number of callers until ctx ends, and then returns.
type overloadClient struct {
	name    string
	callers int // under overload
	works   bool
	run     func(ctx context.Context, c *chaos, callers int, to *tally)
}

var overloadClients = []overloadClient{
	{"go", 1000, true, func(ctx context.Context, c *chaos, callers int, to *tally) { c.publish(ctx, 1, callers, to) }},
	{"many", 240, true, func(ctx context.Context, c *chaos, callers int, to *tally) { c.publish(ctx, 30, callers, to) }},
	{"etcd", 300, false, putThroughEtcd},
	{"typescript", 1000, true, loadProgram("TYPESCRIPT")},
	{"python", 1000, true, loadProgram("PYTHON")},
}

// TestOverload offers a cluster with capped links many times the load that they carry (O1).
func TestOverload(t *testing.T) {
	tier.Long(t)
	for _, kind := range overloadClients {
		t.Run(kind.name, func(t *testing.T) {
			if kind.name == "typescript" || kind.name == "python" {
				needLoadProgram(t, strings.ToUpper(kind.name))
			}
			c := newChaos(t, 3)
			c.prepareOverload()
			elections := c.countLogged("leads range")
			var overload tally
			began := time.Now()
			overloaded := c.measure(kind, kind.callers, 7*time.Second, 10*time.Second, &overload)
			if kind.name == "etcd" {
				// That client holds no call back, so hundreds of its responses arrive at once. The
				// rate of the whole run does not depend on whether such a burst is just in time.
				overloaded = float64(overload.writes.Load()) / time.Since(began).Seconds()
			}
			recovered := c.measure(kind, saturatingCallers, 5*time.Second, 3*time.Second, new(tally))
			t.Logf("%.0f writes per second with %d callers, and then %.0f with %d",
				overloaded, kind.callers, recovered, saturatingCallers)
			if overloaded < minOverloadedRate || recovered < minRecoveredRate {
				t.Errorf("the links allow %d writes per second", linkRate)
			}
			if n := c.countLogged("leads range") - elections; n > 0 {
				t.Errorf("the logs report %d changes of leadership", n)
			}
			started, lost := overload.jobsStarted.Load(), overload.jobsLost.Load()
			if kind.works && (started != 1 || lost > 0) {
				t.Errorf("the worker's job was started %d times, and lost %d times", started, lost)
			}
		})
	}
}

func (c *chaos) prepareOverload() {
	ctx := poll.Context(c.t, time.Minute)
	_, err := c.Client.Cluster.Set(ctx, "balance", "off")
	c.must(err)
	for _, name := range []string{"busy", "held"} {
		_, err = c.Client.Events.CreateTopic(ctx, name, client.TopicOptions{Partitions: 1})
		c.must(err)
	}
	_, err = c.Client.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: "held", Group: "g", Policy: &almanacv1.GroupPolicy{AckDeadlineMs: new(int64(10_000))},
	})
	c.must(err)
	_, err = c.Client.Events.Publish(ctx, "held", client.NewEvent{})
	c.must(err)
	c.must(c.net.limit(linkBits))
}

// measure runs a load, and returns its writes per second after a warm-up.
func (c *chaos) measure(kind overloadClient, callers int, warmup, duration time.Duration, to *tally) float64 {
	ctx, cancel := context.WithCancel(c.t.Context())
	var running sync.WaitGroup
	running.Go(func() { kind.run(ctx, c, callers, to) })
	defer running.Wait()
	defer cancel()
	c.pause(warmup)
	before, began := to.writes.Load(), time.Now()
	c.pause(duration)
	return float64(to.writes.Load()-before) / time.Since(began).Seconds()
}

func (c *chaos) countLogged(text string) (n int) {
	for _, node := range c.Nodes {
		log, err := os.ReadFile(node.LogPath)
		c.must(err)
		n += strings.Count(string(log), text)
	}
	return n
}

// keepWriting runs a closed loop until ctx ends. The last writes get some time, because the overload
// lasts until the cluster has worked them off.
func keepWriting(ctx context.Context, callers int, to *tally, write func(context.Context, int, []byte) error) {
	const drainTime = 6 * time.Second
	writing, cancel := context.WithCancel(context.Background())
	defer cancel()
	context.AfterFunc(ctx, func() { time.AfterFunc(drainTime, cancel) })
	value := make([]byte, valueBytes)
	_, _ = rand.Read(value) // It never fails.
	var running sync.WaitGroup
	for caller := range callers {
		running.Go(func() {
			for ctx.Err() == nil {
				if write(writing, caller, value) == nil {
					to.writes.Add(1)
				}
			}
		})
	}
	running.Wait()
}

// publish spreads the callers over separate clients. The first also has the worker.
func (c *chaos) publish(ctx context.Context, clients, callers int, to *tally) {
	var all []*client.Client
	for range clients {
		all = append(all, c.NewClient(client.Options{Endpoints: strings.Split(c.Endpoints(), ",")}))
	}
	var worker sync.WaitGroup
	defer worker.Wait()
	worker.Go(func() {
		held := client.SubscribeOptions{Topic: "held", Group: "g"}
		_ = all[0].Events.Work(ctx, client.WorkOptions{SubscribeOptions: held},
			func(job context.Context, _ *client.Event) error {
				to.jobsStarted.Add(1)
				select {
				case <-ctx.Done():
				case <-job.Done():
				}
				if ctx.Err() == nil {
					to.jobsLost.Add(1)
				}
				return nil
			})
	})
	keepWriting(ctx, callers, to, func(ctx context.Context, caller int, value []byte) error {
		_, err := all[caller%clients].Events.Publish(ctx, "busy", client.NewEvent{Payload: value})
		return err
	})
}

// putThroughEtcd sends to all nodes in turn, so two thirds of the writes are forwarded.
func putThroughEtcd(ctx context.Context, c *chaos, callers int, to *tally) {
	kv := proctest.NewEtcdClient(c.t, strings.Split(c.Endpoints(), ",")...)
	keepWriting(ctx, callers, to, func(ctx context.Context, caller int, value []byte) error {
		_, err := kv.Put(ctx, fmt.Sprint(caller), string(value))
		return err
	})
}

const loadVar = "ALMANAC_LOAD_"

func needLoadProgram(t *testing.T, language string) {
	if os.Getenv(loadVar+language) == "" {
		t.Skipf("set %s%s to the program \"load\" that the client's check leaves", loadVar, language)
	}
}

// loadProgram runs the load of a client in another language. That prints "." for each write, "s"
// when its job starts, and "x" if it loses the job.
func loadProgram(language string) func(context.Context, *chaos, int, *tally) {
	return func(ctx context.Context, c *chaos, callers int, to *tally) {
		var endpoints []string
		for _, n := range c.Nodes {
			endpoints = append(endpoints, n.HTTP)
		}
		cmd := exec.CommandContext(ctx, os.Getenv(loadVar+language), strings.Join(endpoints, ","), strconv.Itoa(callers))
		cmd.Stderr, cmd.SysProcAttr = os.Stderr, localcluster.Attributes()
		out, err := cmd.StdoutPipe()
		if err == nil {
			err = cmd.Start()
		}
		if err != nil {
			c.t.Error(err)
			return
		}
		counters := map[string]*atomic.Int64{".": &to.writes, "s": &to.jobsStarted, "x": &to.jobsLost}
		in := bufio.NewScanner(out)
		for in.Split(bufio.ScanBytes); in.Scan(); {
			if counter := counters[in.Text()]; counter != nil {
				counter.Add(1)
			}
		}
		_ = cmd.Wait() // The program runs until it is killed.
	}
}
