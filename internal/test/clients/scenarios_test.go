//go:build e2e

package clients

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestScenarios(t *testing.T) {
	tier.NeedProcesses(t)
	needDrivers(t)
	c := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: 3})
	c.Form()
	enableAccessControl(t, c)
	isolated := isolatedNode(t)
	// These scenarios do not disturb the nodes, so they run at the same time.
	var running sync.WaitGroup
	for name, scenario := range map[string]func(*testing.T, *proctest.Cluster){
		"WritesTakeEffectOnce":     writesTakeEffectOnce,
		"JobsRunAtLeastOnce":       jobsRunAtLeastOnce,
		"JobsCommitExactlyOnce":    jobsCommitExactlyOnce,
		"SIGTERMLosesNothing":      sigtermLosesNothing,
		"BytesAndRevisionsSurvive": bytesAndRevisionsSurvive,
	} {
		running.Go(func() { t.Run(name, func(t *testing.T) { scenario(t, c) }) })
	}
	t.Run("TLS", writesOverTLS)
	running.Wait()
	running.Go(func() { t.Run("SlowLinkLosesNothing", func(t *testing.T) { slowLinkLosesNothing(t, c) }) })
	running.Go(func() {
		t.Run("TasksCrossLanguages", func(t *testing.T) { tasksCrossLanguages(t, c) })
		t.Run("FirstQueueHasPriority", func(t *testing.T) { firstQueueHasPriority(t, c) })
	})
	running.Go(func() {
		t.Run("UniqueJobsReleaseTheirIDs", func(t *testing.T) { uniqueJobsReleaseTheirIDs(t, c) })
		t.Run("SignalsStartWorkflows", func(t *testing.T) { signalsStartWorkflows(t, c) })
	})
	t.Run("IsolatedNodeLosesNothing", func(t *testing.T) { isolatedNodeLosesNothing(t, c, isolated) })
	running.Wait()
	t.Run("WorkflowSurvivesEveryCrash", func(t *testing.T) { workflowSurvivesEveryCrash(t, c) })
	t.Run("StoredSleepIsPostponed", func(t *testing.T) { storedSleepIsPostponed(t, c) })
	t.Run("TransfersKeepTheirSum", func(t *testing.T) { transfersKeepTheirSum(t, c) })
	t.Run("LongJobsRunOnce", func(t *testing.T) { longJobsRunOnce(t, c) })
	t.Run("WorkersWaitForTheCluster", func(t *testing.T) { workersWaitForTheCluster(t, c) })
}

func writesTakeEffectOnce(t *testing.T, c *proctest.Cluster) {
	checkWrites(newRuns(t, c, time.Minute))
}

// checkWrites runs the program "writes", and checks that each write has taken effect exactly once.
func checkWrites(runs []*run) {
	const n = 40
	for _, r := range runs {
		r.start("writes")
	}
	for _, r := range runs {
		r.awaitExit()
		wantVersions, versions := map[string]int64{"counter": n}, map[string]int64{}
		wantEvents, events := map[string]int{"tx": n}, map[string]int{}
		for i := range n {
			wantVersions[fmt.Sprint("put/", i)], wantVersions[fmt.Sprint("absent/", i)] = 1, 1
			wantEvents[strconv.Itoa(i)] = 1
		}
		keys := r.keys("")
		for key, kv := range keys {
			versions[key] = kv.Version
		}
		if !maps.Equal(versions, wantVersions) || r.number(keys["counter"]) != n {
			r.errorf("the counter is %s, and the keys have the versions %v", keys["counter"].Value, versions)
		}
		for e, err := range r.client.Events.List(r.context(), r.Name, client.EventFilter{All: true}, 0) {
			r.must(err)
			events[string(e.Payload)]++
		}
		if !maps.Equal(events, wantEvents) {
			r.errorf("the events were published this often: %v", events)
		}
	}
}

// The first worker of each language is killed while it holds jobs.
func jobsRunAtLeastOnce(t *testing.T, c *proctest.Cluster) {
	runs := newRuns(t, c, time.Second)
	for _, r := range runs {
		r.publishJobs(200, 20*time.Millisecond)
		r.start("work")
		r.awaitLines("start", 20)
		r.process.Kill()
		r.publishJobs(10, 0) // the second worker must have work, or SIGTERM could arrive while it starts
		r.start("work")
	}
	for _, r := range runs {
		r.awaitAcks()
		r.stop()
		// A handler that has lost its job has still run, and its ack counts.
		ran := slices.Compact(slices.Sorted(slices.Values(append(r.lines("done"), r.lines("lost")...))))
		if !slices.Equal(ran, r.jobs) {
			r.errorf("all %d jobs are acked, but only these ran: %v", len(r.jobs), ran)
		}
	}
}

func jobsCommitExactlyOnce(t *testing.T, c *proctest.Cluster) {
	runs := newRuns(t, c, time.Second)
	for _, r := range runs {
		r.publishJobs(100, 0)
		r.start("work-in-transaction")
	}
	for _, r := range runs {
		r.awaitAcks()
		r.stop()
		keys := r.keys("")
		for _, id := range r.jobs {
			if got := string(keys[id].Value); got != "1" {
				r.errorf("the counter of %s is %q, want 1", id, got)
			}
		}
	}
}

// The deadline outlasts the test, so a job that a stopped worker left in flight would never finish.
func sigtermLosesNothing(t *testing.T, c *proctest.Cluster) {
	runs := newRuns(t, c, time.Hour)
	for _, r := range runs {
		r.bypassProxies() // a dropped delivery would also wait for its deadline
		r.publishJobs(100, 200*time.Millisecond)
		r.start("work")
		r.awaitLines("start", 15)
		r.stop()
		done := len(r.lines("done"))
		if lag, _ := r.unfinished(); len(r.lines("start")) != done || int(lag) != len(r.jobs)-done {
			r.errorf("%d jobs started, %d finished, and %d of %d are unsettled",
				len(r.lines("start")), done, lag, len(r.jobs))
		}
		r.publishJobs(10, 0)
		r.start("work")
	}
	for _, r := range runs {
		r.awaitAcks()
		r.stop()
		checkEachRanOnce(r)
	}
}

func checkEachRanOnce(r *run) {
	r.t.Helper()
	for _, word := range []string{"start", "done"} {
		if got := slices.Sorted(slices.Values(r.lines(word))); !slices.Equal(got, r.jobs) {
			r.errorf("want one line %q for each of %d jobs, got %v", word, len(r.jobs), got)
		}
	}
}

// Revisions exceed 2^53, so a client that converted one to a floating-point number would round it.
func bytesAndRevisionsSurvive(t *testing.T, c *proctest.Cluster) {
	texts := []string{"\x00", "\xff\xfe\x00\x80", "👩‍🚀 é\u2028", "\ufeffa", "a/../b?c#d %2F", "\"\\\n", "\xed\xa0\x80"}
	for _, r := range newRuns(t, c, time.Minute) {
		want := make(map[string]string)
		put := func(key, value string) { want[key] = fmt.Sprintf("%d:%s", r.put("in/"+key, value), value) }
		for _, text := range texts {
			put(text, strings.Repeat(text, 20_000)) // the scan needs several chunks, and is cut between them
		}
		for i := range 4 {
			put(fmt.Sprint("large", i), strings.Repeat("x", 300_000))
		}
		r.start("mirror")
		r.awaitLines("watching", 1)
		for _, text := range texts {
			put("watched"+text, text)
			_, err := r.client.KV.Delete(r.context(), client.Key([]byte(r.Name+"/in/large0")))
			r.must(err)
			delete(want, "large0")
			r.await("the mirror to catch up", func() string {
				kv, err := r.client.KV.Get(r.context(), []byte(r.Name+"/out/watched"+text))
				return unless(kv != nil, "the key %q is missing (%v)", text, err)
			})
		}
		r.stop()
		mirrored := r.keys("out/")
		for key, kv := range mirrored {
			// A version above 1 would mean that a resumed stream has repeated the key.
			if string(kv.Value) != want[key] || kv.Version != 1 {
				r.errorf("%q has version %d and the value %.40q, want %.40q", key, kv.Version, kv.Value, want[key])
			}
		}
		if len(mirrored) != len(want) {
			r.errorf("%d keys were mirrored, want %d", len(mirrored), len(want))
		}
	}
}

func transfersKeepTheirSum(t *testing.T, c *proctest.Cluster) {
	const accounts, balance = 10, 1000
	runs := newRuns(t, c, time.Minute)
	for _, r := range runs {
		for i := range accounts {
			r.put(strconv.Itoa(i), strconv.Itoa(balance))
		}
		r.start("transfers")
	}
	awaitProgress := func() {
		for _, r := range runs {
			r.awaitLines("committed", len(r.lines("committed"))+10)
		}
	}
	for _, n := range c.Nodes {
		awaitProgress()
		c.Kill(n, "each node in turn")
		awaitProgress()
		c.Restart(n)
		awaitRejoin(c, n)
	}
	for _, r := range runs {
		r.stop()
		sum, commits := 0, 0
		for key, kv := range r.keys("") {
			if strings.HasPrefix(key, "count/") {
				commits += r.number(kv)
			} else {
				sum += r.number(kv)
			}
		}
		if reported := len(r.lines("committed")); sum != accounts*balance || commits != reported {
			r.errorf("the sum is %d, want %d; %d transfers took effect, want %d", sum, accounts*balance, commits, reported)
		}
	}
}

// Each job lasts for five deadlines, during which all nodes restart.
func longJobsRunOnce(t *testing.T, c *proctest.Cluster) {
	const deadline = 5 * time.Second
	runs := newRuns(t, c, deadline)
	for _, r := range runs {
		if r.usesGRPC() {
			r.bypassProxies() // A node takes a stream that closes for a crash, and returns its jobs.
		}
		r.publishJobs(5, 5*deadline) // the worker has free slots, so it would start a redelivery
		r.start("work")
	}
	for _, r := range runs {
		r.awaitLines("start", len(r.jobs))
	}
	for _, n := range c.Nodes {
		c.Terminate(n)
		c.Restart(n)
		awaitRejoin(c, n)
	}
	for _, r := range runs {
		r.awaitAcks()
		r.stop()
		checkEachRanOnce(r)
	}
}

func awaitRejoin(c *proctest.Cluster, n *localcluster.Node) {
	c.AwaitListening(n)
	c.Healthy(len(c.Nodes))
}

func writesOverTLS(t *testing.T) {
	dir := certs.Dir{Path: t.TempDir(), Now: time.Now}
	root := filepath.Join(dir.Path, certs.Root)
	onlyCA := filepath.Join(t.TempDir(), "ca.crt") // The Go client would use a certificate beside it.
	err := errors.Join(dir.NewAuthority(), dir.EnsureNode("127.0.0.1"), dir.NewUser(root, certs.Root),
		os.Link(filepath.Join(root, "ca.crt"), onlyCA))
	if err != nil {
		t.Fatal(err)
	}
	c := proctest.NewCluster(t, localcluster.Options{
		Binary: binary, Dir: t.TempDir(), Nodes: 1, Args: []string{"--certs", dir.Path},
	})
	c.Client = c.NewClient(client.Options{Certs: root})
	c.Form()
	for name, authenticate := range map[string]func(*settings){
		"Password": func(s *settings) { s.CA = onlyCA },
		"Certificate": func(s *settings) {
			s.User, s.Password = "", ""
			s.CA = filepath.Join(root, "ca.crt")
			s.Cert, s.Key = filepath.Join(root, "tls.crt"), filepath.Join(root, "tls.key")
		},
	} {
		t.Run(name, func(t *testing.T) {
			runs := newRuns(t, c, time.Minute)
			for _, r := range runs {
				r.bypassProxies()
				authenticate(&r.settings)
			}
			checkWrites(runs)
		})
	}
}
