//go:build e2e

package clients

import (
	"context"
	"encoding/json"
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

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// These variables are read before TestMain clears the environment.
var (
	drivers = parseDrivers(os.Getenv("ALMANAC_DRIVERS"))
	binary  = os.Getenv("ALMANAC_BIN")
)

// releasedPrefix marks the language of a driver that uses the last release's client.
const releasedPrefix = "released-"

// parseDrivers maps languages to paths, given a list of LANGUAGE=PATH.
func parseDrivers(list string) map[string]string {
	paths := make(map[string]string)
	for entry := range strings.FieldsSeq(list) {
		language, path, _ := strings.Cut(entry, "=")
		paths[language] = path
	}
	return paths
}

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	tier.MostlyWaiting()
	status := m.Run()
	_ = os.RemoveAll(buildDir)
	os.Exit(status)
}

// buildDir holds the binary, unless ALMANAC_BIN names one.
var buildDir string

var buildBinary = sync.OnceValue(func() (err error) {
	if binary != "" {
		return nil
	}
	buildDir, err = os.MkdirTemp("", "almanac-clients")
	if err == nil {
		binary, err = proctest.Build(buildDir)
	}
	return err
})

// needDrivers skips a test if there are no drivers. Otherwise, it makes sure that the binary exists.
func needDrivers(t *testing.T) {
	if len(drivers) == 0 {
		t.Skip("set ALMANAC_DRIVERS, or run .ci/run clients")
	}
	if err := buildBinary(); err != nil {
		t.Fatal(err)
	}
}

const group = "workers"

// settings is the second argument of a driver.
type settings struct {
	Name      string   `json:"name"`
	Endpoints []string `json:"endpoints"`
	Nodes     []string `json:"nodes"`
	User      string   `json:"user,omitempty"`
	Password  string   `json:"password,omitempty"`
	CA        string   `json:"ca,omitempty"`
	Cert      string   `json:"cert,omitempty"`
	Key       string   `json:"key,omitempty"`
	CrashAt   string   `json:"crashAt,omitempty"`
	TimeoutMS int64    `json:"timeoutMs,omitempty"`

	Effects  string         `json:"effects,omitempty"`
	Deploy   program.Deploy `json:"deploy,omitempty"`
	Attempts int            `json:"attempts,omitempty"`
}

// run is one language's part in a scenario. It has a topic and a prefix of keys, which both have
// the run's name.
type run struct {
	settings
	t        *testing.T
	client   *client.Client
	language string
	driver   string
	process  localcluster.Process
	jobs     []string // the IDs of the published jobs, sorted
}

// newRuns returns a run for each language, with its topic and its user.
func newRuns(t *testing.T, c *proctest.Cluster, ackDeadline time.Duration) (runs []*run) {
	for _, language := range slices.Sorted(maps.Keys(drivers)) {
		r := newRun(t, c, language)
		r.createTopic(r.Name, ackDeadline)
		r.createUser()
		runs = append(runs, r)
	}
	return runs
}

// newRun returns a run that reaches the nodes through lossy proxies.
func newRun(t *testing.T, c *proctest.Cluster, language string) *run {
	r := &run{t: t, client: c.Client, language: language, driver: drivers[language]}
	r.Name = strings.ToLower(filepath.Base(t.Name())) + "-" + language
	lossy := new(faults)
	proxy := lossy.proxy
	if r.usesGRPC() {
		proxy = lossy.tunnel
	}
	for _, n := range c.Nodes {
		r.Nodes = append(r.Nodes, r.addressOf(n))
		r.Endpoints = append(r.Endpoints, proxy(t, r.addressOf(n)))
	}
	r.captureOutput()
	return r
}

// captureOutput kills the driver when the test ends, and prints its output after a failure.
func (r *run) captureOutput() {
	r.process.LogPath = filepath.Join(r.t.TempDir(), "output")
	r.t.Cleanup(func() {
		r.process.Kill()
		if r.t.Failed() {
			r.t.Logf("--- end of the output of %s in %s ---\n%s", r.language, r.Name, r.process.LogTail(3000))
		}
	})
}

func (r *run) usesGRPC() bool { return strings.TrimPrefix(r.language, releasedPrefix) == "go" }

func (r *run) isReleased() bool { return strings.HasPrefix(r.language, releasedPrefix) }

// addressOf returns the address at which a node speaks the driver's protocol.
func (r *run) addressOf(n *localcluster.Node) string {
	if r.usesGRPC() {
		return n.Address
	}
	return n.HTTP
}

func (r *run) createTopic(name string, ackDeadline time.Duration) {
	_, err := r.client.Events.CreateTopic(r.context(), name, client.TopicOptions{Partitions: 4})
	r.must(err)
	// A job whose delivery the proxy drops misses its deadline, and must not become a dead letter.
	_, err = r.client.Groups.Create(r.context(), &almanacv1.GroupsCreateRequest{
		Topic: name, Group: group, Policy: &almanacv1.GroupPolicy{
			AckDeadlineMs: new(ackDeadline.Milliseconds()), BackoffMs: new(int64(10)),
			MaxAttempts: new(uint32(100)), MaxDeliveries: new(uint32(100)),
		},
	})
	r.must(err)
}

// createUser gives the run a user who may use only its own keys and topic, and read one more key.
func (r *run) createUser() {
	r.User, r.Password = r.Name, "correct horse 🐴"
	own := "default/" + r.Name + "/*"
	_, err := r.client.Access.CreateUser(r.context(), &almanacv1.CreateUserRequest{
		Password: r.Password,
		User: &almanacv1.User{Name: r.User, Grants: []string{
			"read:" + own, "write:" + own, "read:default/settings", "publish:" + r.Name, "subscribe:" + r.Name,
		}},
	})
	r.must(err)
}

func (r *run) grant(grants ...string) {
	_, err := r.client.Access.AlterUser(r.context(), &almanacv1.AlterUserRequest{Name: r.User, Grants: grants})
	r.must(err)
}

func enableAccessControl(t *testing.T, c *proctest.Cluster) {
	ctx := poll.Context(t, 30*time.Second)
	token, err := c.Client.Access.CreateToken(ctx,
		&almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: "test", User: "root"}})
	if err == nil {
		c.Client = c.NewClient(client.Options{Token: token.GetSecret()})
		_, err = c.Client.Access.Set(ctx, true)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// bypassProxies makes the driver connect directly to the nodes.
func (r *run) bypassProxies() { copy(r.Endpoints, r.Nodes) }

func (r *run) context() context.Context { return poll.Context(r.t, 30*time.Second) }

func (r *run) must(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatalf("%s: %v", r.Name, err)
	}
}

func (r *run) errorf(format string, args ...any) {
	r.t.Helper()
	r.t.Errorf("%s: %s", r.Name, fmt.Sprintf(format, args...))
}

// start starts a program of the driver. Its output follows that of earlier programs.
func (r *run) start(program string) {
	r.t.Helper()
	text, err := json.Marshal(r.settings)
	r.must(err)
	r.process.Command = func() (string, []string) { return r.driver, []string{program, string(text)} }
	r.must(r.process.Start())
}

// stop sends SIGTERM, and expects the driver to exit without an error.
func (r *run) stop() {
	r.t.Helper()
	r.must(r.process.Stop(r.context()))
	r.must(r.process.ExitError())
}

// await waits until check returns "". It fails at once if the driver has failed.
func (r *run) await(what string, check func() string) {
	r.t.Helper()
	poll.Until(r.t, 30*time.Second, what+" in "+r.Name, func(context.Context) string {
		r.must(r.process.ExitError())
		return check()
	})
}

// awaitEnd waits until the driver has exited or crashed.
func (r *run) awaitEnd() {
	r.t.Helper()
	poll.Until(r.t, 30*time.Second, "the driver to end in "+r.Name, func(context.Context) string {
		return unless(!r.process.Running(), "it is running")
	})
}

func (r *run) awaitExit() {
	r.t.Helper()
	r.awaitEnd()
	r.must(r.process.ExitError())
}

// awaitLines waits until at least n lines of the output start with the word.
func (r *run) awaitLines(word string, n int) {
	r.t.Helper()
	r.await(fmt.Sprintf("%d lines with %q", n, word), func() string {
		got := len(r.lines(word))
		return unless(got >= n, "there are %d", got)
	})
}

// lines returns the rest of each line of the output that starts with the word.
func (r *run) lines(word string) (rests []string) {
	output, err := os.ReadFile(r.process.LogPath)
	r.must(err)
	for line := range strings.Lines(string(output)) {
		if first, rest, _ := strings.Cut(strings.TrimSpace(line), " "); first == word {
			rests = append(rests, rest)
		}
	}
	return rests
}

// publishJobs publishes further jobs of a given duration.
func (r *run) publishJobs(n int, duration time.Duration) {
	r.t.Helper()
	var events []client.NewEvent
	for range n {
		id := fmt.Sprintf("job-%03d", len(r.jobs))
		r.jobs = append(r.jobs, id)
		events = append(events, client.NewEvent{MessageID: id, Payload: fmt.Append(nil, duration.Milliseconds())})
	}
	_, err := r.client.Events.Publish(r.context(), r.Name, events...)
	r.must(err)
}

// unfinished returns the numbers of jobs that are not settled, and of dead letters.
func (r *run) unfinished() (lag, dead uint64) {
	r.t.Helper()
	description, err := r.client.Groups.Describe(r.context(), r.Name, group)
	r.must(err)
	for _, p := range description.GetPartitions() {
		lag, dead = lag+p.GetLag(), dead+p.GetDead()
	}
	return lag, dead
}

func (r *run) awaitAcks() {
	r.t.Helper()
	r.await("all jobs to be acked", func() string {
		lag, dead := r.unfinished()
		return unless(lag+dead == 0, "%d are unsettled, and %d are dead", lag, dead)
	})
}

func (r *run) put(key, value string) (revision uint64) {
	r.t.Helper()
	revision, err := r.client.KV.Put(r.context(), []byte(r.Name+"/"+key), []byte(value))
	r.must(err)
	return revision
}

// keys returns the run's keys that have a prefix, by the rest of their names.
func (r *run) keys(prefix string) map[string]client.KeyValue {
	r.t.Helper()
	prefix = r.Name + "/" + prefix
	found := make(map[string]client.KeyValue)
	for kv, err := range r.client.KV.Scan(r.context(), client.Prefix([]byte(prefix)), client.ScanOptions{}) {
		r.must(err)
		found[string(kv.Key[len(prefix):])] = kv
	}
	return found
}

func (r *run) number(kv client.KeyValue) int {
	r.t.Helper()
	n, err := strconv.Atoi(string(kv.Value))
	r.must(err)
	return n
}

// unless returns "" if the condition holds, and the formatted text otherwise.
func unless(holds bool, format string, args ...any) string {
	if holds {
		return ""
	}
	return fmt.Sprintf(format, args...)
}
