package golden

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// revisionsKey is a key of the default keyspace whose value lists the revisions of all writes that
// the scenario made.
const revisionsKey = "revisions"

// inspector queries a cluster and records the results, one line for each.
type inspector struct {
	t     *testing.T
	c     *client.Client
	lines []string

	plain almanacv1.EventsClient // see scenario.plain
	// published holds the results of the scenario's publishes, if the release cannot list events.
	published []string
	// idleTimeout is used if the release cannot report the progress of groups. A group that
	// receives no event for this long is assumed to have received all of them.
	idleTimeout time.Duration
}

func (a *inspector) note(format string, args ...any) {
	a.lines = append(a.lines, fmt.Sprintf(format, args...))
}

// save writes the results to a file.
func (a *inspector) save(path string) {
	a.t.Helper()
	err := os.WriteFile(path, []byte(strings.Join(a.lines, "\n")+"\n"), 0o644)
	if err != nil {
		a.t.Fatal(err)
	}
}

// everything records all stored data that users can see. Finally, it receives and acks all events
// that the groups have not yet processed.
func (a *inspector) everything(ctx context.Context) {
	keyspaces, err := a.c.Keyspaces.List(ctx)
	if err != nil {
		a.t.Fatal(err)
	}
	for _, k := range keyspaces {
		k.Bytes, k.OldBytes, k.LiveBytes = 0, 0, 0 // sizes that depend on the latest heartbeats
		a.note("keyspace %s", text(k))
		if k.GetName() != "system" {
			a.keys(ctx, k.GetName())
		}
	}
	topics, err := a.c.Events.ListTopics(ctx)
	if err != nil {
		a.t.Fatal(err)
	}
	var members []member
	for _, topic := range topics {
		members = append(members, a.topic(ctx, topic)...)
	}
	a.deliveries(ctx, members)
	for _, m := range members {
		a.awaitDeparture(m)
		a.group(ctx, m)
	}
}

// keys records the contents of a keyspace at each revision.
func (a *inspector) keys(ctx context.Context, keyspace string) {
	revisions, err := a.c.KV.Get(ctx, []byte(revisionsKey))
	if err != nil || revisions == nil {
		a.t.Fatalf("%s: %v %v", revisionsKey, revisions, err)
	}
	for r := range strings.FieldsSeq(string(revisions.Value)) {
		var at uint64
		if _, err := fmt.Sscan(r, &at); err != nil {
			a.t.Fatal(err)
		}
		found, err := a.c.WithKeyspace(keyspace).Range(ctx, client.Prefix(nil), client.RangeOptions{}, client.At(at))
		if err != nil {
			a.note("keyspace %s at %s: %s", keyspace, r, client.ReasonOf(err))
			continue
		}
		a.note("keyspace %s at %s: %d keys", keyspace, r, found.Count)
		for _, kv := range found.KVs {
			a.note("    %q = %s, created %d, modified %d, version %d",
				kv.Key, short(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version)
		}
	}
}

// member identifies a consumer that joins a group to receive its remaining events.
type member struct{ topic, group string }

// topic records the events and groups of a topic. It returns a member for each group that is not
// paused.
func (a *inspector) topic(ctx context.Context, topic client.Topic) (members []member) {
	topic.Bytes = 0 // an estimate
	// The releases had no such field.
	a.note("topic %s", strings.Replace(fmt.Sprintf("%+v", topic), " Protected:false", "", 1))
	for e, err := range a.c.Events.List(ctx, topic.Name, client.EventFilter{All: true}, 0) {
		if err != nil {
			a.t.Fatal(err)
		}
		a.note("    event %s handle %s %s headers=%q",
			stored(e.Partition, e.Position, e.MessageID, e.OrderingKey, e.Payload), e.Handle, e.State, e.Headers)
		_, groups, err := a.c.Events.Get(ctx, topic.Name, client.EventRef{Partition: e.Partition, Handle: e.Handle})
		if err != nil {
			a.t.Fatal(err)
		}
		for _, g := range groups {
			a.note("        %s: %s, %d failures", g.Group, g.State, g.Failures)
		}
		if e.State == client.EventPending && e.MessageID != "" {
			a.republish(ctx, topic.Name, e.MessageID, e.OrderingKey)
		}
	}
	groups, err := a.c.Groups.List(ctx, topic.Name)
	if err != nil {
		a.t.Fatal(err)
	}
	for _, g := range groups {
		m := member{topic.Name, g.GetName()}
		a.group(ctx, m)
		for letter, err := range a.c.DeadLetters.List(ctx,
			&almanacv1.DeadLetterSelection{Topic: m.topic, Group: m.group}, 0) {
			if err != nil {
				a.t.Fatal(err)
			}
			a.note("        dead letter %s", text(letter))
		}
		if !g.GetPolicy().GetPaused() {
			members = append(members, m)
		}
	}
	return members
}

func stored(partition uint32, at client.Position, id string, key, payload []byte) string {
	return fmt.Sprintf("%d %s id=%q key=%q %s", partition, at, id, key, short(payload))
}

// republish records the result of publishing another event with a message ID that is reserved.
func (a *inspector) republish(ctx context.Context, topic, id string, key []byte) {
	r, err := a.plain.Publish(ctx,
		&almanacv1.PublishRequest{Topic: topic, Events: []*almanacv1.NewEvent{{MessageId: id, OrderingKey: key}}})
	if err != nil {
		a.t.Fatal(err)
	}
	p := r.GetResults()[0]
	a.note("        %s published again: duplicate %t of %d-%d",
		id, p.GetDuplicate(), p.GetPosition().GetDueMs(), p.GetPosition().GetSequence())
}

// group records the progress of a group.
func (a *inspector) group(ctx context.Context, m member) {
	d, err := a.c.Groups.Describe(ctx, m.topic, m.group)
	if err != nil {
		a.t.Fatal(err)
	}
	a.note("    group %s", text(d.GetGroup()))
	for _, p := range d.GetPartitions() {
		a.note("        %s", text(p))
	}
}

// deliveries records the events that remain to be delivered to the groups.
func (a *inspector) deliveries(ctx context.Context, members []member) {
	var work sync.WaitGroup
	lines := make([][]string, len(members))
	for i, m := range members {
		work.Go(func() { lines[i] = a.drain(ctx, m) })
	}
	work.Wait()
	for _, l := range lines {
		slices.Sort(l)
		a.lines = append(a.lines, slices.Compact(l)...) // a leader change may cause redeliveries
	}
}

// drain receives and acks events until the group has received all that are due.
func (a *inspector) drain(ctx context.Context, m member) (lines []string) {
	s, err := a.c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: m.topic, Group: m.group})
	if err != nil {
		a.t.Error(err)
		return nil
	}
	last := make(map[string]client.Position) // by ordering key
	for {
		waiting, stop := context.WithTimeout(ctx, max(a.idleTimeout, 300*time.Millisecond))
		e, err := s.Next(waiting)
		stop()
		switch {
		case err == nil:
			lines = append(lines, fmt.Sprintf("%s of %s gets %s, failures %d, replayed %t, headers=%q",
				m.group, m.topic, stored(e.Partition, e.Position, e.MessageID, e.OrderingKey, e.Payload), e.Failures,
				e.Replayed, e.Headers))
			if before := last[string(e.OrderingKey)]; m.group == "ordered" && before.Sequence > e.Position.Sequence {
				a.t.Errorf("%s of %s gets %s after %s", m.group, m.topic, e.Position, before)
			}
			last[string(e.OrderingKey)] = e.Position
			if err := s.Ack(e); err != nil {
				a.t.Error(err)
			}
		case ctx.Err() != nil:
			a.t.Errorf("group %s of %s did not receive all events: %v", m.group, m.topic, err)
			return lines
		case a.idleTimeout > 0 || a.settled(ctx, m):
			if err := s.Close(ctx); err != nil {
				a.t.Error(err)
			}
			return lines
		}
	}
}

// awaitDeparture waits until no partition counts the closed subscription as a member. Close can return
// earlier, because the gateway does not wait for the leaders to confirm the end of a session.
func (a *inspector) awaitDeparture(m member) {
	poll.Until(a.t, 10*time.Second, "a group without members", func(ctx context.Context) string {
		d, err := a.c.Groups.Describe(ctx, m.topic, m.group)
		running := slices.ContainsFunc(d.GetPartitions(), func(p *almanacv1.GroupPartition) bool {
			return p.GetState() == almanacv1.GroupState_GROUP_STATE_RUNNING
		})
		if err != nil || running {
			return fmt.Sprint(d, err)
		}
		return ""
	})
}

// settled reports whether a group has acked all due events.
func (a *inspector) settled(ctx context.Context, m member) bool {
	d, err := a.c.Groups.Describe(ctx, m.topic, m.group)
	return err == nil && !slices.ContainsFunc(d.GetPartitions(), func(p *almanacv1.GroupPartition) bool {
		return p.GetLag() > 0 || p.GetRetrying() > 0
	})
}

// text formats a message as JSON that is stable across builds, which the output of protojson is
// not.
func text(m proto.Message) string {
	b, err := protojson.Marshal(m)
	if err != nil {
		panic(err)
	}
	var fields map[string]any
	if err := json.Unmarshal(b, &fields); err != nil {
		panic(err)
	}
	b, _ = json.Marshal(fields)
	return string(b)
}

// short quotes b. If b is long, it quotes only both ends and adds the length.
func short(b []byte) string {
	if len(b) <= 64 {
		return fmt.Sprintf("%q", b)
	}
	return fmt.Sprintf("%q…%q, %d bytes", b[:16], b[len(b)-16:], len(b))
}

// format1 runs the queries that a release with data format 1 supports.
func (a *inspector) format1(ctx context.Context) {
	a.keys(ctx, "")
	topics, err := a.c.Events.ListTopics(ctx)
	if err != nil {
		a.t.Fatal(err)
	}
	lists := a.published == nil
	var members []member
	for _, topic := range topics {
		a.note("topic %s, id %d, %d partitions, retention %s", topic.Name, topic.ID, topic.Partitions, topic.Retention)
		if lists {
			for e, err := range a.c.Events.List(ctx, topic.Name, client.EventFilter{All: true}, 0) {
				if err != nil {
					a.t.Fatal(err)
				}
				a.published = append(a.published,
					topic.Name+" has "+stored(e.Partition, e.Position, e.MessageID, e.OrderingKey, e.Payload))
			}
		}
		for i := range 3 {
			a.republish(ctx, topic.Name, fmt.Sprintf("far-%d", i), nil)
		}
		for _, group := range []string{"new", "reader", "up-to-date"} {
			members = append(members, member{topic.Name, group})
		}
	}
	slices.Sort(a.published)
	a.lines = append(a.lines, a.published...)
	a.deliveries(ctx, members)
}

// remaining records the events that the first group of the topic "sparse" has not acked.
func (a *inspector) remaining(ctx context.Context) {
	a.deliveries(ctx, []member{{"sparse", sparseGroups[0]}})
}

// format9 is like everything, but also records guards, users, roles and tokens.
func (a *inspector) format9(ctx context.Context) {
	a.everything(ctx)
	for e, err := range a.c.Events.List(ctx, "guarded", client.EventFilter{All: true}, 0) {
		if err != nil {
			a.t.Fatal(err)
		}
		a.note("event %d %s only if %s in %q, decided at %d",
			e.Partition, e.Position, e.OnlyIf, e.OnlyIf.Keyspace, e.Decided)
	}
	a.users(ctx)
	tokens, err := a.c.Access.ListTokens(ctx)
	if err != nil {
		a.t.Fatal(err)
	}
	for _, token := range tokens {
		a.note("token %s", text(token))
	}
}

// users records the users and roles, and checks a password.
func (a *inspector) users(ctx context.Context) {
	users, usersErr := a.c.Access.ListUsers(ctx)
	roles, rolesErr := a.c.Access.ListRoles(ctx)
	_, _, loginErr := a.c.Access.Login(ctx, "ann", annsPassword, time.Minute)
	if err := errors.Join(usersErr, rolesErr, loginErr); err != nil {
		a.t.Fatal(err)
	}
	for _, u := range users {
		if u.GetName() != "root" { // Root exists with or without a record.
			a.note("user %s", text(u))
		}
	}
	for _, r := range roles {
		a.note("role %s", text(r))
	}
}

func (a *inspector) format10(ctx context.Context) {
	a.format9(ctx)
	for _, name := range []string{"interval", "rule"} {
		s, err := a.c.Schedules.Get(ctx, "scheduled", name)
		if err != nil {
			a.t.Fatal(err)
		}
		a.note("schedule %s: %q in %q, every %v, payload %q, paused %t",
			name, s.Cron, s.TimeZone, s.Every, s.Payload, s.Paused)
	}
	a.leases(ctx)
}

func (a *inspector) leases(ctx context.Context) {
	leases := etcdserverpb.NewLeaseClient(a.c.Conn())
	list, err := leases.LeaseLeases(ctx, &etcdserverpb.LeaseLeasesRequest{})
	if err != nil {
		a.t.Fatal(err)
	}
	for _, l := range list.Leases {
		r, err := leases.LeaseTimeToLive(ctx, &etcdserverpb.LeaseTimeToLiveRequest{ID: l.ID, Keys: true})
		if err != nil {
			a.t.Fatal(err)
		}
		a.note("lease %d of %d s with the keys %q", r.ID, r.GrantedTTL, r.Keys)
	}
}

func (a *inspector) format13(ctx context.Context) {
	a.format10(ctx)
	s, err := a.c.Schedules.Get(ctx, "scheduled", "rule")
	if err != nil {
		a.t.Fatal(err)
	}
	a.note("schedule rule: no overlap %t", s.NoOverlap)
}

func (a *inspector) format15(ctx context.Context) {
	a.format13(ctx)
	a.uniqueJobs(ctx, "dead", "unfinished")
}

// uniqueJobs publishes the unique jobs again. Only those in `held` still have their IDs.
func (a *inspector) uniqueJobs(ctx context.Context, held ...string) {
	for _, id := range uniqueIDs {
		published, err := a.c.Events.Publish(ctx, "unique", uniqueEvent(id))
		if err != nil {
			a.t.Fatal(err)
		}
		if want := slices.Contains(held, id); published[0].Duplicate != want {
			a.t.Errorf("the unique job %q is a duplicate: %t, want %t", id, published[0].Duplicate, want)
		}
	}
}
