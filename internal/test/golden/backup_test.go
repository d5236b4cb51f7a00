package golden

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/access"
	"github.com/almanacdb/almanac/cmd/almanac/backup"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// backupRelease has written a full and an incremental backup of a node that had run its scenario.
type backupRelease struct {
	name         string // that of an entry of releases
	encrypts     bool   // it has also written an encrypted backup
	hasSchedules bool   // it has schedules and leases
	hasShop      bool   // the node also had the jobs of package shop
	hasWorkflows bool
	hasUnique    bool
}

var backupReleases = []backupRelease{
	{name: "2026-12-25"},
	{name: "2026-12-29", encrypts: true, hasSchedules: true},
	{name: "0.1.0", encrypts: true, hasSchedules: true},
	{name: "0.2.0", encrypts: true, hasSchedules: true, hasShop: true},
	{name: "0.3.0", encrypts: true, hasSchedules: true, hasShop: true, hasWorkflows: true},
	{name: "0.4.0", encrypts: true, hasSchedules: true, hasShop: true, hasWorkflows: true},
	{name: "0.5.0", encrypts: true, hasSchedules: true, hasShop: true, hasWorkflows: true, hasUnique: true},
}

func (r backupRelease) archive() string { return filepath.Join("testdata", r.name+"-backups.tar.gz") }

// These are the files and folders in the archive of a backupRelease.
const (
	plainLocation     = "plain"     // the full backup, and the incremental one
	encryptedLocation = "encrypted" // a backup with the content of the incremental one
	keyFile           = "backup.key"
	firstContent      = "first.txt"  // the content that the release served after the full backup
	secondContent     = "second.txt" // the same after the incremental one
)

// TestRecordBackups needs the release's jobs, which TestRecordJobs records.
func TestRecordBackups(t *testing.T) {
	if !*remake {
		t.Skip("only with -make")
	}
	for _, r := range backupReleases {
		t.Run(r.name, r.record)
	}
}

func (r backupRelease) record(t *testing.T) {
	source := releaseNamed(r.name)
	program := releasedBinary(t, source.commit)
	c := releasedCluster(t, program, 1)
	if r.hasShop {
		unpack(t, archive(r.name+"-jobs", 1, 0), c.Nodes[0].Dir)
	}
	c.Form()
	s := newScenario(t, c)
	source.scenario(s)
	s.keepHistory()

	dir := t.TempDir()
	create := func(location string, flags ...string) {
		args := []string{"backup", "create", filepath.Join(dir, location), "--endpoints", c.Endpoints()}
		s.output(program, append(args, flags...)...)
	}
	saveContent := func(name string) {
		a := &inspector{t: t, c: c.Client, plain: s.plain}
		a.backedUp(s.ctx(), r)
		a.save(filepath.Join(dir, name))
	}
	create(plainLocation)
	saveContent(firstContent)

	s.put("orders", "users/ada", "after the full backup")
	s.delete("parts", "users/bob")
	s.publish("by-raft", event("after the full backup", "key 0"))
	s.end()
	create(plainLocation)
	saveContent(secondContent)
	if r.encrypts {
		key := filepath.Join(dir, keyFile)
		s.must(os.WriteFile(key, s.output(program, "backup", "key"), 0o600))
		create(encryptedLocation, "--key-file", key)
	}
	pack(t, dir, r.archive())
}

// keepHistory keeps old versions until a compaction, so that the results do not depend on the date.
func (s *scenario) keepHistory() {
	keyspaces, err := s.c.Keyspaces.List(s.ctx())
	s.must(err)
	for _, k := range keyspaces {
		if k.HistoryMs != 0 {
			_, err := s.c.Keyspaces.Alter(s.ctx(), &almanacv1.KeyspacesAlterRequest{Name: k.Name, HistoryMs: new(int64)})
			s.must(err)
		}
	}
}

func TestRestoreReadsBackupsOfEveryRelease(t *testing.T) {
	t.Parallel()
	for _, r := range backupReleases {
		dir := t.TempDir()
		unpack(t, r.archive(), dir)
		check := func(kind, content string, args ...string) {
			t.Run(r.name+"-"+kind, func(t *testing.T) {
				t.Parallel()
				a := restore(t, args...)
				ctx := poll.Context(t, 50*time.Second)
				a.backedUp(ctx, r)
				compare(t, withoutSeeds(readResults(t, filepath.Join(dir, content))), a.lines)
				if r.hasUnique {
					a.uniqueJobs(ctx, "unfinished") // A new cluster lets a dead task go.
				}
				if kind == "incremental" {
					r.useRestored(&scenario{t: t, c: a.c})
				}
			})
		}
		plain := filepath.Join(dir, plainLocation)
		full, incremental := backupNames(t, plain)
		check("full", firstContent, plain, "--backup", full)
		check("incremental", secondContent, plain, "--backup", incremental)
		if r.encrypts {
			key := filepath.Join(dir, keyFile)
			check("encrypted", secondContent, filepath.Join(dir, encryptedLocation), "--key-file", key)
		}
	}
}

var seedHeader = regexp.MustCompile(` \{"almanac-seed" "[^"]*"\}`)

// withoutSeeds removes a header that only the releases up to 0.4.0 have listed. A job's key derives
// from it, so the comparison of the records still shows that it has been restored.
func withoutSeeds(results []string) []string {
	for i, line := range results {
		results[i] = seedHeader.ReplaceAllString(line, "")
	}
	return results
}

// backupNames returns the two backups of a location, and checks that they share chunks.
func backupNames(t *testing.T, location string) (full, incremental string) {
	t.Helper()
	manifests, err := filepath.Glob(filepath.Join(location, "backups", "*.json"))
	if err != nil || len(manifests) != 2 {
		t.Fatalf("the location has the manifests %q, %v; want two", manifests, err)
	}
	full = strings.TrimSuffix(filepath.Base(manifests[0]), ".json")
	incremental = strings.TrimSuffix(filepath.Base(manifests[1]), ".json")
	manifest, err := os.ReadFile(manifests[1])
	if err != nil || !strings.Contains(string(manifest), full) {
		t.Fatalf("backup %s has no chunk of %s: %v\n%s", incremental, full, err, manifest)
	}
	return full, incremental
}

// restore starts a new node, and runs `almanac restore` on it.
func restore(t *testing.T, args ...string) *inspector {
	t.Helper()
	a, endpoints := start(t, filepath.Join(t.TempDir(), "data"))
	poll.Until(t, 20*time.Second, "the initialization", func(ctx context.Context) error {
		_, err := a.c.Cluster.Init(ctx)
		return err
	})
	poll.Until(t, 20*time.Second, "the node to serve", func(ctx context.Context) error {
		_, err := a.c.KV.Get(ctx, []byte(revisionsKey))
		return err
	})
	// These backups have users, so they require access control.
	ctx := poll.Context(t, 50*time.Second)
	token, err := a.c.Access.CreateToken(ctx,
		&almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: "roots", User: "root"}})
	if err != nil {
		t.Fatal(err)
	}
	tokenFile := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(tokenFile, []byte(token.GetSecret()), 0o600); err != nil {
		t.Fatal(err)
	}
	asRoot := []string{"--endpoints", endpoints[0], "--token-file", tokenFile}
	runCommand(t, append([]string{"access", "on"}, asRoot...))
	runCommand(t, slices.Concat([]string{"restore", "--users", "--no-throttle"}, asRoot, args))
	runCommand(t, append([]string{"access", "off"}, asRoot...))
	return a
}

// runCommand runs `almanac restore` or `almanac access`.
func runCommand(t *testing.T, args []string) {
	t.Helper()
	var errOut strings.Builder
	app := &cli.App{In: strings.NewReader(""), Out: io.Discard, Err: &errOut, Dial: client.Open}
	root := &cobra.Command{Use: "almanac", SilenceErrors: true, SilenceUsage: true}
	app.Flags(root)
	root.AddCommand(backup.NewRestoreCommand(app), access.NewCommand(app))
	if code := app.Run(poll.Context(t, 50*time.Second), root, args); code != 0 {
		t.Fatalf("%q exits with %d: %s", args, code, &errOut)
	}
}

// useRestored resumes the groups, finishes the workflows, and writes everywhere.
func (r backupRelease) useRestored(s *scenario) {
	topics, err := s.c.Events.ListTopics(s.ctx())
	s.must(err)
	for _, topic := range topics {
		groups, err := s.c.Groups.List(s.ctx(), topic.Name)
		s.must(err)
		for _, g := range groups {
			if g.PushUrl != "" {
				continue // No server has its URL.
			}
			_, err := s.c.Groups.Alter(s.ctx(), &almanacv1.GroupsAlterRequest{
				Topic: topic.Name, Group: g.Name, Policy: &almanacv1.GroupPolicy{Paused: new(false)},
			})
			s.must(err)
		}
	}
	if r.hasWorkflows {
		s.finishWorkflows()
	}
	use(s.t, s.c)
}

// backedUp records the content that a restore must bring back, and changes none of it. It omits
// what a restore assigns anew, such as IDs and the pauses of groups, and what depends on the date.
func (a *inspector) backedUp(ctx context.Context, r backupRelease) {
	s := &scenario{t: a.t, c: a.c}
	keyspaces, err := a.c.Keyspaces.List(ctx)
	s.must(err)
	for _, k := range keyspaces {
		if k.Name != "system" {
			a.note("keyspace %s by %s, quota %d", k.Name, k.Protocol, k.QuotaBytes)
			a.keys(ctx, k.Name)
		}
	}
	topics, err := a.c.Events.ListTopics(ctx)
	s.must(err)
	for _, topic := range topics {
		a.note("topic %s by %s, %d partitions, retention %s, key index %t",
			topic.Name, topic.Protocol, topic.Partitions, topic.Retention, topic.KeyIndex)
		a.backedUpEvents(ctx, topic.Name)
		a.backedUpGroups(ctx, topic.Name)
	}
	a.users(ctx)
	if !r.hasSchedules {
		return
	}
	for _, name := range []string{"interval", "rule"} {
		schedule, err := a.c.Schedules.Get(ctx, "scheduled", name)
		s.must(err)
		a.note("schedule %s: %q in %q, every %v, payload %q, no overlap %t",
			name, schedule.Cron, schedule.TimeZone, schedule.Every, schedule.Payload, schedule.NoOverlap)
	}
	a.leases(ctx)
}

func (a *inspector) backedUpEvents(ctx context.Context, topic string) {
	s := &scenario{t: a.t, c: a.c}
	for e, err := range a.c.Events.List(ctx, topic, client.EventFilter{All: true}, 0) {
		s.must(err)
		a.note("    event %s %s headers=%q, only if %s in %q",
			stored(e.Partition, e.Position, e.MessageID, e.OrderingKey, e.Payload), e.State, e.Headers,
			e.OnlyIf, e.OnlyIf.Keyspace)
		_, groups, err := a.c.Events.Get(ctx, topic, client.EventRef{Partition: e.Partition, Handle: e.Handle})
		s.must(err)
		for _, g := range groups {
			a.note("        %s: %s, %d failures", g.Group, g.State, g.Failures)
		}
		if e.State == client.EventPending && e.MessageID != "" {
			a.republish(ctx, topic, e.MessageID, e.OrderingKey)
		}
		if topic == "shop" {
			a.jobRecord(s.record(e.MessageID))
		}
	}
}

func (a *inspector) jobRecord(r *almanacv1.JobRecord) {
	status := "unfinished" // Whether a job is ready or snoozed depends on the date.
	if r.Status >= almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
		status = fmt.Sprint(r.Status)
	}
	a.note("        record %s, key %q, result %q, error %q, cancelling %t",
		status, r.Key, r.Result, r.Error, r.Cancelling)
	for _, step := range slices.Concat(r.Steps, r.Signals) {
		a.note("            %q %s %q, at %d, until %d", step.Name, step.State, step.Value, step.AtMs, step.UntilMs)
	}
}

func (a *inspector) backedUpGroups(ctx context.Context, topic string) {
	s := &scenario{t: a.t, c: a.c}
	groups, err := a.c.Groups.List(ctx, topic)
	s.must(err)
	for _, g := range groups {
		p := g.Policy
		a.note("    group %s, %s, %d attempts, backoff %d ms, in flight %d and %d per key, push %q", g.Name, p.GetMode(),
			p.GetMaxAttempts(), p.GetBackoffMs(), p.GetMaxInFlight(), p.GetKeyInFlight(), g.PushUrl)
		d, err := a.c.Groups.Describe(ctx, topic, g.Name)
		s.must(err)
		for _, p := range d.Partitions {
			a.note("        partition %d: lag %d, %d retrying, %d dead", p.Partition, p.Lag, p.Retrying, p.Dead)
		}
		for letter, err := range a.c.DeadLetters.List(ctx, &almanacv1.DeadLetterSelection{Topic: topic, Group: g.Name}, 0) {
			s.must(err)
			a.note("        dead letter %s: %q after %d deliveries, at %d",
				short(letter.Event.GetPayload()), letter.Error, letter.Deliveries, letter.DiedMs)
		}
	}
}
