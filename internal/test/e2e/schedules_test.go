//go:build e2e

package e2e

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// runReceiver is a push target that records the runs of one schedule.
type runReceiver struct {
	*httptest.Server
	mu   sync.Mutex
	runs map[string]int64 // scheduled times by topic and webhook ID; delivery is at least once
}

func newRunReceiver(t *testing.T) *runReceiver {
	r := &runReceiver{runs: make(map[string]int64)}
	r.Server = httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
		var e struct {
			Topic   string
			Headers map[string]string
		}
		if json.NewDecoder(request.Body).Decode(&e) != nil {
			return // the sending node was killed
		}
		if request.Header.Get("webhook-signature") == "" {
			t.Errorf("a request for topic %s is not signed", e.Topic)
		}
		r.mu.Lock()
		defer r.mu.Unlock()
		r.runs[e.Topic+" "+request.Header.Get("webhook-id")], _ = strconv.ParseInt(e.Headers[client.HeaderRun], 10, 64)
	}))
	t.Cleanup(r.Close)
	return r
}

func (r *runReceiver) runsOf(topic string) (runs []int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for key, run := range r.runs {
		if strings.HasPrefix(key, topic+" ") {
			runs = append(runs, run)
		}
	}
	slices.Sort(runs)
	return runs
}

// wantEverySecond checks that each second has had exactly one run, under one webhook ID.
func (r *runReceiver) wantEverySecond(t *testing.T, topic string) {
	t.Helper()
	runs := r.runsOf(topic)
	for i, run := range runs {
		if run != runs[0]+int64(i)*1000 {
			t.Fatalf("a run is missing or duplicated: %v", runs)
		}
	}
}

// awaitNewRun waits for a run that is scheduled for a later time than now.
func (r *runReceiver) awaitNewRun(t *testing.T, topic string) {
	t.Helper()
	now := time.Now().UnixMilli()
	poll.True(t, "a new run of topic "+topic, func() bool {
		return slices.ContainsFunc(r.runsOf(topic), func(run int64) bool { return run > now })
	})
}

func (c *cluster) mustRun(args ...string) string {
	c.t.Helper()
	a := c.cli(args...)
	if a.code != 0 {
		c.t.Fatalf("%q: %s", args, a.err)
	}
	return a.out
}

// pushEverySecond creates a topic "t" with a schedule "s" and an ordered group "g" that pushes to
// r.
func (c *cluster) pushEverySecond(r *runReceiver) {
	secret := filepath.Join(c.t.TempDir(), "secret")
	if err := os.WriteFile(secret, []byte("\ufeffwhsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3\r\n"), 0o600); err != nil {
		c.t.Fatal(err)
	}
	c.mustRun("topic", "create", "t", "--partitions", "1", "--if-not-exists")
	c.mustRun("group", "create", "t", "--group", "g", "--ordered", "--push", r.URL, "--push-secret-file", secret)
	c.mustRun("schedule", "put", "t", "s", "payload", "--cron", "* * * * * *", "--tz", "Europe/Berlin",
		"--catch-up", "all")
}

// Each node is killed in turn, so the leader that plans the runs and pushes them is killed too.
func TestScheduleRunsOnceWhileNodesAreKilled(t *testing.T) {
	t.Parallel()
	c, r := start(t, 3), newRunReceiver(t)
	c.pushEverySecond(r)
	for _, n := range c.Nodes {
		r.awaitNewRun(t, "t")
		c.Kill(n, "each node in turn")
		r.awaitNewRun(t, "t")
		c.Restart(n)
		c.Healthy(3)
	}
	c.mustRun("schedule", "pause", "t", "s")
	if out := c.mustRun("event", "list", "t"); out != "" {
		t.Errorf("a paused schedule has the pending event %s", out)
	}
	r.wantEverySecond(t, "t")
	const want = `{"topic":"t","name":"s","rule":"* * * * * *","tz":"Europe/Berlin","paused":true,"next_ms":0}` + "\n"
	if got := c.mustRun("schedule", "list", "t", "-o", "json"); got != want {
		t.Errorf("the list is %s", got)
	}
}

func TestBackupRestoresSchedulesAndPausedPushGroups(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c, r, dir := start(t, 1), newRunReceiver(t), t.TempDir()
	c.pushEverySecond(r)
	c.mustRun("backup", "create", dir)
	c.mustRun("restore", dir, "--topic", "t=copy")
	r.awaitNewRun(t, "t")
	r.awaitNewRun(t, "t")
	if runs := r.runsOf("copy"); len(runs) > 0 {
		t.Errorf("a restored group has pushed the runs %v", runs)
	}
	c.mustRun("group", "resume", "copy", "--group", "g")
	r.awaitNewRun(t, "copy")
}
