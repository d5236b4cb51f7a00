package golden

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

var (
	remake   = flag.Bool("make", false, "regenerate testdata")
	binaries = flag.String("binaries", "", "with -make, a directory that has each release's binary as almanac-COMMIT")
)

// releasedBinary returns the path of a release's binary.
func releasedBinary(t *testing.T, commit string) string {
	if *binaries != "" {
		return filepath.Join(*binaries, "almanac-"+commit)
	}
	return proctest.BuildRelease(t, commit)
}

// release is a set of data directories that a released version of Almanac wrote.
type release struct {
	name     string
	commit   string
	scenario func(*scenario)
	inspect  func(*inspector, context.Context)
	// from, if set, replaces scenario and inspect. It names another entry of releases, whose
	// directories this release only opened.
	from string
}

var releases = []release{
	{name: "2026-11-28", commit: "2a9c0dc", scenario: (*scenario).format1, inspect: (*inspector).format1},
	{name: "2026-11-28-sparse", commit: "2a9c0dc", scenario: (*scenario).emptyPartitions,
		inspect: (*inspector).remaining},
	{name: "2026-12-20", commit: "12568b1", scenario: (*scenario).format8, inspect: (*inspector).everything},
	{name: "2026-12-25", commit: "e2b8bb57", scenario: (*scenario).format9, inspect: (*inspector).format9},
	{name: "2026-12-25-converted", commit: "e2b8bb57", from: "2026-11-28-sparse"},
	{name: "2026-12-29", commit: "d69513a0", scenario: (*scenario).format10, inspect: (*inspector).format10},
	{name: "0.1.0", commit: "c6877999", scenario: (*scenario).format11, inspect: (*inspector).format10},
	{name: "0.1.0-unfinalized", commit: "c6877999", from: "2026-12-29"},
	{name: "0.2.0", commit: "df54e383", scenario: (*scenario).format12, inspect: (*inspector).format10},
	{name: "0.2.0-unfinalized", commit: "df54e383", from: "0.1.0"},
	{name: "0.3.0", commit: "ff9d1a3f", scenario: (*scenario).format13, inspect: (*inspector).format13},
	{name: "0.3.0-unfinalized", commit: "ff9d1a3f", from: "0.2.0"},
	{name: "0.4.0", commit: "60bc6db5", scenario: (*scenario).format13, inspect: (*inspector).format13},
	{name: "0.4.0-unfinalized", commit: "60bc6db5", from: "0.3.0"},
	{name: "0.5.0", commit: "014c6501", scenario: (*scenario).format15, inspect: (*inspector).format15},
	{name: "0.5.0-unfinalized", commit: "014c6501", from: "0.4.0"},
}

// origin returns the release that wrote the data and the expected results.
func (r release) origin() release {
	if r.from != "" {
		return releaseNamed(r.from)
	}
	return r
}

func releaseNamed(name string) release {
	return releases[slices.IndexFunc(releases, func(r release) bool { return r.name == name })]
}

// farFuture is the due time of events that must stay pending in every test run.
var farFuture = time.Date(2100, 1, 1, 9, 0, 0, 0, time.UTC)

// TestMake generates testdata: the directories of clusters with one and three nodes, and their
// query results.
func TestMake(t *testing.T) {
	if !*remake {
		t.Skip("only with -make")
	}
	for _, r := range releases {
		t.Run(r.name, func(t *testing.T) {
			program := releasedBinary(t, r.commit)
			for _, nodes := range []int{1, 3} {
				t.Run(fmt.Sprint(nodes), func(t *testing.T) { r.record(t, program, nodes) })
			}
		})
	}
}

func (r *release) record(t *testing.T, program string, nodes int) {
	c := releasedCluster(t, program, nodes)
	if r.from != "" {
		for i, n := range c.Nodes {
			unpack(t, archive(r.from, nodes, i), n.Dir)
		}
		restart(t, c)
		r.store(t, c)
		return
	}
	c.Form()
	s := newScenario(t, c)
	r.scenario(s)
	c.Healthy(nodes)
	r.store(t, c)
	restart(t, c)
	a := &inspector{t: t, c: c.Client, plain: s.plain, published: s.published, idleTimeout: s.idleTimeout}
	r.inspect(a, poll.Context(t, 50*time.Second))
	a.save(resultsPath(r.name, nodes))
}

// releasedCluster prepares nodes of a release, on the ports that all of testdata has stored.
func releasedCluster(t *testing.T, program string, nodes int) *proctest.Cluster {
	c := proctest.NewCluster(t, localcluster.Options{
		Binary: program, Dir: t.TempDir(), Nodes: nodes, BasePort: basePort, Memory: "128MiB",
	})
	if c.Moved {
		t.Fatalf("ports from %d are taken", basePort)
	}
	return c
}

// store stops the nodes and packs their directories.
func (r *release) store(t *testing.T, c *proctest.Cluster) {
	c.StopAll(poll.Context(t, 50*time.Second))
	for i, n := range c.Nodes {
		if err := n.ExitError(); err != nil {
			t.Fatalf("node %d did not shut down cleanly: %v\n%s", n.Index, err, n.LogTail(2000))
		}
		pack(t, n.Dir, archive(r.name, len(c.Nodes), i))
	}
}

func restart(t *testing.T, c *proctest.Cluster) {
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	c.AwaitListening(c.Nodes...)
	c.Healthy(len(c.Nodes))
}

// scenario fills a cluster with all kinds of data.
type scenario struct {
	t           *testing.T
	c           *client.Client
	etcd        *clientv3.Client
	plain       almanacv1.EventsClient // publishes without request IDs, which the first release does not support
	nodes       int
	revisions   []string
	published   []string // see inspector.published
	idleTimeout time.Duration
}

func newScenario(t *testing.T, c *proctest.Cluster) *scenario {
	return &scenario{
		t: t, c: c.Client, plain: almanacv1.NewEventsClient(connect(t, c.Nodes[0].Address)),
		etcd: proctest.NewEtcdClient(t, strings.Split(c.Endpoints(), ",")...), nodes: len(c.Nodes),
	}
}

func (s *scenario) ctx() context.Context { return poll.Context(s.t, 50*time.Second) }

func (s *scenario) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// put writes a key. For the default keyspace it uses the etcd API, which all releases support.
func (s *scenario) put(keyspace, key, value string) {
	s.t.Helper()
	if keyspace == "" {
		r, err := s.etcd.Put(s.ctx(), key, value)
		s.must(err)
		s.wrote(uint64(r.Header.Revision))
		return
	}
	r, err := s.c.WithKeyspace(keyspace).Put(s.ctx(), []byte(key), []byte(value))
	s.must(err)
	s.wrote(r)
}

// delete deletes the keys with a prefix.
func (s *scenario) delete(keyspace, prefix string) {
	s.t.Helper()
	if keyspace == "" {
		r, err := s.etcd.Delete(s.ctx(), prefix, clientv3.WithPrefix())
		s.must(err)
		s.wrote(uint64(r.Header.Revision))
		return
	}
	d, err := s.c.WithKeyspace(keyspace).Delete(s.ctx(), client.Prefix([]byte(prefix)))
	s.must(err)
	s.wrote(d.Revision)
}

func (s *scenario) wrote(revision uint64) {
	s.revisions = append(s.revisions, strconv.FormatUint(revision, 10))
}

// history writes and deletes several versions of keys in a keyspace.
func (s *scenario) history(keyspace string) {
	s.put(keyspace, "users/ada", "balance 100")
	s.put(keyspace, "users/bob", "balance 5")
	s.put(keyspace, "users/ada", "balance 90")
	s.put(keyspace, "old", "is gone")
	s.delete(keyspace, "old")
	s.delete(keyspace, "users/bob")
	s.put(keyspace, "users/bob", "born again")
	s.put(keyspace, "a\x00b\x00\xff", "\x00\x01")
	s.put(keyspace, "empty", "")
	s.put(keyspace, "large", strings.Repeat("0123456789abcdef", 600))
	s.put(keyspace, "users/ada", "balance 80")
	s.put(keyspace, "zz", "the last")
	s.delete(keyspace, "e")
}

// compact hides the first n revisions from the default keyspace's history.
func (s *scenario) compact(n int) {
	at, err := strconv.ParseInt(s.revisions[n], 10, 64)
	s.must(err)
	_, err = s.etcd.Compact(s.ctx(), at)
	s.must(err)
}

func (s *scenario) end() {
	s.put("", revisionsKey, strings.Join(s.revisions, " "))
}

func (s *scenario) publish(topic string, events ...client.NewEvent) []client.Published {
	s.t.Helper()
	p, err := s.c.Events.Publish(s.ctx(), topic, events...)
	s.must(err)
	return p
}

func event(payload, key string) client.NewEvent {
	return client.NewEvent{
		Payload: []byte(payload), OrderingKey: []byte(key), Headers: []client.Header{{Name: "for", Value: []byte(key)}},
	}
}

// subscribe joins a group and returns its next n events.
func (s *scenario) subscribe(topic, group string, n int) (*client.Subscription, []*client.Event) {
	s.t.Helper()
	sub, err := s.c.Events.Subscribe(s.ctx(), client.SubscribeOptions{Topic: topic, Group: group})
	s.must(err)
	events := make([]*client.Event, n)
	for i := range events {
		events[i], err = sub.Next(s.ctx())
		s.must(err)
	}
	return sub, events
}

// format1 is the scenario for data format 1, which had one keyspace, and events that could only be
// published, received and acked.
func (s *scenario) format1() {
	s.history("")
	s.compact(3)
	s.put("", "users/ada", "after the compaction")
	for topic, o := range map[string]client.TopicOptions{
		"by-default": {Partitions: 3}, "kept": {Partitions: 1, Retention: 100 * 365 * 24 * time.Hour},
	} {
		_, err := s.c.Events.CreateTopic(s.ctx(), topic, o)
		s.must(err)
		publish := func(events ...*almanacv1.NewEvent) {
			r, err := s.plain.Publish(s.ctx(), &almanacv1.PublishRequest{Topic: topic, Events: events})
			s.must(err)
			for i, p := range r.GetResults() {
				e, at := events[i], client.Position{
					DueMS: p.GetPosition().GetDueMs(), Sequence: p.GetPosition().GetSequence(),
				}
				s.published = append(s.published,
					topic+" has "+stored(p.GetPartition(), at, e.GetMessageId(), e.GetOrderingKey(), e.GetPayload()))
			}
		}
		var due, soon []*almanacv1.NewEvent
		for i := range 12 {
			key := fmt.Appendf(nil, "key %d", i%3)
			due = append(due, &almanacv1.NewEvent{
				Payload: fmt.Appendf(nil, "due %d", i), OrderingKey: key,
				Headers: []*almanacv1.Header{{Name: "for", Value: key}},
			})
			soon = append(soon, &almanacv1.NewEvent{
				Payload: fmt.Appendf(nil, "soon %d", i), MessageId: fmt.Sprintf("soon-%d", i), DelayMs: 20_000,
			})
		}
		for i := range 3 {
			soon = append(soon, &almanacv1.NewEvent{
				Payload: []byte("far"), MessageId: fmt.Sprintf("far-%d", i), DueMs: farFuture.UnixMilli(),
			})
		}
		due[7].MessageId = "used-again"
		publish(due...)
		reader, events := s.subscribe(topic, "reader", 12)
		s.must(reader.Ack(events[0], events[1], events[4], events[7])) // some of them above events that are not acked
		s.must(reader.Close(s.ctx()))
		reader, events = s.subscribe(topic, "up-to-date", 12)
		s.must(reader.Ack(events...))
		s.must(reader.Close(s.ctx()))
		publish(&almanacv1.NewEvent{
			Payload: []byte("due again"), OrderingKey: []byte("key 1"), MessageId: "used-again",
		})
		publish(soon...)
	}
	s.idleTimeout = 25 * time.Second
	s.end()
}

// sparseGroups are the groups of the topic "sparse", which all start at the latest event.
var sparseGroups = []string{"subscribed", "described", "altered", "reset"}

// emptyPartitions leaves groups with unacked events in a topic of format 1 whose other partitions
// never had an event.
func (s *scenario) emptyPartitions() {
	_, err := s.c.Events.CreateTopic(s.ctx(), "sparse", client.TopicOptions{Partitions: 8})
	s.must(err)
	publish := func(i int) {
		e := &almanacv1.NewEvent{Payload: fmt.Appendf(nil, "event %d", i), OrderingKey: fmt.Appendf(nil, "key %d", i%2)}
		_, err := s.plain.Publish(s.ctx(), &almanacv1.PublishRequest{Topic: "sparse", Events: []*almanacv1.NewEvent{e}})
		s.must(err)
	}
	for _, group := range sparseGroups {
		sub, err := s.c.Events.Subscribe(s.ctx(),
			client.SubscribeOptions{Topic: "sparse", Group: group, Start: client.Latest})
		s.must(err)
		s.must(sub.Close(s.ctx()))
	}
	for i := range 5 {
		publish(i)
	}
	sub, events := s.subscribe("sparse", sparseGroups[0], 5)
	s.must(sub.Ack(events[:3]...))
	s.must(sub.Close(s.ctx()))
	s.idleTimeout = 3 * time.Second
}

// format9 adds transactions over several ranges, guards and users.
func (s *scenario) format9() {
	s.format8()
	_, err := s.c.Events.CreateTopic(s.ctx(), "guarded", client.TopicOptions{Partitions: 2})
	s.must(err)
	_, err = s.c.Groups.Create(s.ctx(), &almanacv1.GroupsCreateRequest{Topic: "guarded", Group: "shared"})
	s.must(err)
	revision, err := s.c.Update(s.ctx(), func(tx *client.Tx) error {
		parts := tx.WithKeyspace("parts")
		err := errors.Join(parts.Put([]byte("a"), []byte("open")), parts.Put([]byte("z"), []byte("paid")))
		for _, key := range []string{"a", "z"} {
			for _, due := range []time.Time{{}, farFuture} {
				e := event("if "+key+" is open", key)
				e.Due = due
				e.OnlyIf = client.Guard{
					Keyspace: "parts", Compares: []client.Compare{
						client.CompareValue([]byte(key), client.Equal, []byte("open")),
					},
				}
				err = errors.Join(err, tx.Publish("guarded", e))
			}
		}
		return err
	})
	s.must(err)
	s.wrote(revision)
	poll.Until(s.t, time.Minute, "the due guards to be decided", func(ctx context.Context) string {
		for e, err := range s.c.Events.List(ctx, "guarded", client.EventFilter{All: true}, 0) {
			if err != nil || e.Decided == 0 && e.Position.DueMS != farFuture.UnixMilli() {
				return fmt.Sprint(e, err)
			}
		}
		return ""
	})
	_, err = s.c.Access.CreateRole(s.ctx(),
		&almanacv1.CreateRoleRequest{Role: &almanacv1.Role{Name: "staff", Grants: []string{"read:parts/*"}}})
	s.must(err)
	ann := &almanacv1.User{Name: "ann", Grants: []string{"publish:by-*"}, Roles: []string{"staff"}}
	_, err = s.c.Access.CreateUser(s.ctx(), &almanacv1.CreateUserRequest{User: ann, Password: annsPassword})
	s.must(err)
	_, err = s.c.Access.CreateToken(s.ctx(),
		&almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: "billing", User: "ann"}})
	s.must(err)
	s.end()
}

// format10 adds a key lease, a quota, schedules and a push group.
func (s *scenario) format10() {
	const century = 100 * 365 * 24 * 3600
	lease, err := s.etcd.Grant(s.ctx(), century)
	s.must(err)
	_, err = s.c.Keyspaces.Create(s.ctx(), &almanacv1.KeyspacesCreateRequest{Name: "limited", QuotaBytes: 1 << 30})
	s.must(err)
	_, err = s.c.Events.CreateTopic(s.ctx(), "scheduled", client.TopicOptions{Partitions: 2})
	s.must(err)
	_, err = s.c.Groups.Create(s.ctx(), &almanacv1.GroupsCreateRequest{
		Topic: "scheduled", Group: "pushed", Policy: &almanacv1.GroupPolicy{Paused: new(true)},
		Push: &almanacv1.PushSettings{Url: new("http://127.0.0.1:1/never-called")},
	})
	s.must(err)
	// The schedules are paused, because their runs would make the results depend on the date.
	for name, d := range map[string]client.ScheduleDefinition{
		"interval": {Every: 10_000 * time.Hour},
		"rule":     {Cron: "0 9 29 2 *", TimeZone: "Europe/Berlin", Payload: []byte("leap day")},
	} {
		_, err = s.c.Schedules.Put(s.ctx(), "scheduled", name, d)
		s.must(err)
		_, err = s.c.Schedules.SetPaused(s.ctx(), "scheduled", name, true)
		s.must(err)
	}
	s.format9()
	_, err = s.etcd.Put(s.ctx(), "leased", "for a century", clientv3.WithLease(lease.ID))
	s.must(err)
}

// format11 adds flow limits and a snoozed job.
func (s *scenario) format11() {
	_, err := s.c.Events.CreateTopic(s.ctx(), "jobs", client.TopicOptions{Partitions: 1})
	s.must(err)
	_, err = s.c.Groups.Create(s.ctx(), &almanacv1.GroupsCreateRequest{
		Topic: "jobs", Group: "limited",
		Policy: &almanacv1.GroupPolicy{MaxInFlight: new(uint32(5)), KeyInFlight: new(uint32(2))},
	})
	s.must(err)
	s.publish("jobs", event("snoozed", "a"), event("done", "b"))
	sub, events := s.subscribe("jobs", "limited", 2)
	s.must(sub.Nack(client.NackOptions{Snooze: true, Delay: time.Hour}, events[0]))
	s.must(sub.Ack(events[1]))
	s.must(sub.Close(s.ctx()))
	// The pause keeps the results from depending on the date.
	_, err = s.c.Groups.Alter(s.ctx(), &almanacv1.GroupsAlterRequest{
		Topic: "jobs", Group: "limited", Policy: &almanacv1.GroupPolicy{Paused: new(true)},
	})
	s.must(err)
	s.format10()
}

// format12 adds a protected topic, and a rule that counts from the month's end. TestRecordJobs
// covers the records of jobs.
func (s *scenario) format12() {
	s.format11()
	_, err := s.c.Events.AlterTopic(s.ctx(), &almanacv1.AlterTopicRequest{Name: "jobs", Protected: new(true)})
	s.must(err)
	_, err = s.c.Schedules.Put(s.ctx(), "scheduled", "rule", client.ScheduleDefinition{Cron: "0 9 L-3 * *"})
	s.must(err)
}

// format13 adds a schedule whose runs do not overlap. TestRecordJobs records the workflows,
// and their restarts and rewinds, which format 14 adds.
func (s *scenario) format13() {
	s.format12()
	_, err := s.c.Schedules.Put(s.ctx(), "scheduled", "rule",
		client.ScheduleDefinition{Cron: "0 9 L-3 * *", NoOverlap: true})
	s.must(err)
}

// uniqueIDs are the message IDs of the topic "unique". Each names the state of its job.
var uniqueIDs = []string{"finished", "dead", "unfinished"}

func uniqueEvent(id string) client.NewEvent {
	return client.NewEvent{Payload: []byte(id), MessageID: id, Unique: client.UniqueWhileUnfinished}
}

// format15 adds unique jobs. TestRecordJobs records a workflow that a signal has started.
func (s *scenario) format15() {
	_, err := s.c.Events.CreateTopic(s.ctx(), "unique", client.TopicOptions{Partitions: 1})
	s.must(err)
	for _, id := range uniqueIDs {
		s.publish("unique", uniqueEvent(id))
	}
	sub, events := s.subscribe("unique", "workers", len(uniqueIDs))
	s.must(sub.Ack(events[0]))
	s.must(sub.Nack(client.NackOptions{Error: "never", GiveUp: true}, events[1]))
	s.must(sub.Close(s.ctx()))
	// The pause keeps the inspector from finishing the last job.
	_, err = s.c.Groups.Alter(s.ctx(), &almanacv1.GroupsAlterRequest{
		Topic: "unique", Group: "workers", Policy: &almanacv1.GroupPolicy{Paused: new(true)},
	})
	s.must(err)
	s.format13()
}

const annsPassword = "correct horse"

func (s *scenario) format8() {
	chain := uint32(s.nodes)
	for _, k := range []*almanacv1.KeyspacesCreateRequest{
		{Name: "orders", Protocol: "chain", Replicas: chain}, {Name: "parts", SplitAt: [][]byte{[]byte("m")}},
		{Name: "unused", SplitBytes: new(uint64(0))},
	} {
		_, err := s.c.Keyspaces.Create(s.ctx(), k)
		s.must(err)
	}
	s.history("")
	s.compact(3)
	s.history("orders")
	s.history("parts")
	for _, k := range []string{"", "orders"} {
		_, err := s.c.Cluster.Split(s.ctx(), &almanacv1.SplitRequest{Keyspace: k, Key: []byte("users/b")})
		s.must(err)
		s.put(k, "users/ada", "after the split")
		s.put(k, "users/bob", "after the split")
	}
	for _, protocol := range []string{"raft", "chain"} {
		s.events("by-"+protocol, client.TopicOptions{Protocol: protocol, Partitions: 3, KeyIndex: protocol == "raft"})
	}
	s.end()
}

// events publishes events to a new topic. Its groups settle some of them.
func (s *scenario) events(topic string, o client.TopicOptions) {
	_, err := s.c.Events.CreateTopic(s.ctx(), topic, o)
	s.must(err)
	for group, policy := range map[string]*almanacv1.GroupPolicy{
		"shared": {}, "ordered": {Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED}, "untouched": {},
		"paused":  {Paused: new(true)},
		"failing": {MaxAttempts: new(uint32(2)), BackoffMs: new(int64(1))},
	} {
		_, err := s.c.Groups.Create(s.ctx(), &almanacv1.GroupsCreateRequest{Topic: topic, Group: group, Policy: policy})
		s.must(err)
	}
	var due []client.NewEvent
	for i := range 12 {
		e := event(fmt.Sprintf("due %d", i), fmt.Sprintf("key %d", i%3))
		if i%2 == 0 {
			e.MessageID = fmt.Sprintf("due-%d", i)
		}
		due = append(due, e)
	}
	s.publish(topic, due...)
	s.settle(topic)

	var pending []client.NewEvent
	for i := range 6 {
		e := event(fmt.Sprintf("pending %d", i), fmt.Sprintf("key %d", i%3))
		e.MessageID, e.Due = fmt.Sprintf("pending-%d", i), farFuture.Add(time.Duration(i)*time.Hour)
		pending = append(pending, e)
	}
	pending = append(pending, client.NewEvent{Payload: []byte("has no key"), Due: farFuture})
	s.publish(topic, pending...)
	ref := func(i int) client.EventRef {
		return client.EventRef{MessageID: pending[i].MessageID, OrderingKey: pending[i].OrderingKey}
	}
	for i, to := range []time.Time{farFuture.Add(24 * time.Hour), time.Now()} {
		_, err := s.c.Events.Reschedule(s.ctx(), topic, ref(i), client.NewEvent{Due: to})
		s.must(err)
	}
	withdrawn := s.publish(topic, event("withdrawn", "key 0"))[0]
	_, err = s.c.Events.Cancel(s.ctx(), topic, ref(2),
		client.EventRef{Partition: withdrawn.Partition, Handle: withdrawn.Handle})
	s.must(err)
}

// settle acks, nacks and dead-letters some events in each of several groups, and leaves the other
// events unsettled.
func (s *scenario) settle(topic string) {
	shared, events := s.subscribe(topic, "shared", 12)
	s.must(shared.Ack(events[0], events[1], events[4], events[7])) // some of them above events that are not acked
	s.must(shared.Nack(client.NackOptions{Error: "later", Delay: 3 * time.Second}, events[2]))
	s.must(shared.Nack(client.NackOptions{Error: "never", GiveUp: true}, events[3]))
	s.must(shared.Close(s.ctx()))

	ordered, events := s.subscribe(topic, "ordered", 2)
	s.must(ordered.Ack(events[0]))
	s.must(ordered.Close(s.ctx()))

	failing, events := s.subscribe(topic, "failing", 12)
	s.must(failing.Ack(events[6:]...))
	s.must(failing.Nack(client.NackOptions{Error: "once"}, events[:6]...))
	for range 4 { // these are redeliveries, so each event fails for the second time
		e, err := failing.Next(s.ctx())
		s.must(err)
		s.must(failing.Nack(client.NackOptions{Error: "twice"}, e))
	}
	s.must(failing.Close(s.ctx()))
}

func archive(release string, nodes, i int) string {
	return filepath.Join("testdata", fmt.Sprintf("%s-%d-%d.tar.gz", release, nodes, i+1))
}

func resultsPath(release string, nodes int) string {
	return filepath.Join("testdata", fmt.Sprintf("%s-%d.txt", release, nodes))
}

func connect(t *testing.T, address string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}
