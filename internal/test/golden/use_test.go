package golden

import (
	"context"
	"fmt"
	"slices"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// use writes to every keyspace and publishes to every partition. Every existing group, and a new
// one, must receive and ack the new events.
func use(t *testing.T, c *client.Client) {
	s := &scenario{t: t, c: c}
	keyspaces, err := c.Keyspaces.List(s.ctx())
	s.must(err)
	for _, k := range keyspaces {
		if k.GetName() == "system" {
			continue
		}
		kv := c.WithKeyspace(k.GetName())
		for _, key := range []string{"after the upgrade", "users/ada", "zz"} {
			revision, err := kv.Put(s.ctx(), []byte(key), []byte("new"))
			s.must(err)
			if got, err := kv.Get(s.ctx(), []byte(key)); err != nil || got == nil || got.ModRevision != revision {
				t.Errorf("keyspace %s, key %s: got %+v, %v; want revision %d", k.GetName(), key, got, err, revision)
			}
		}
	}
	_, err = c.Events.CreateTopic(s.ctx(), "after-the-upgrade", client.TopicOptions{Partitions: 2})
	s.must(err)
	topics, err := c.Events.ListTopics(s.ctx())
	s.must(err)
	for _, topic := range topics {
		_, err := c.Groups.Create(s.ctx(),
			&almanacv1.GroupsCreateRequest{Topic: topic.Name, Group: "after-the-upgrade"})
		s.must(err)
		payloads := s.publishEverywhere(topic)
		groups, err := c.Groups.List(s.ctx(), topic.Name)
		s.must(err)
		for _, g := range groups {
			if !g.GetPolicy().GetPaused() {
				s.receive(topic.Name, g.GetName(), payloads)
			}
		}
	}
}

// publishEverywhere publishes until each partition has a new event, and returns the payloads.
func (s *scenario) publishEverywhere(topic client.Topic) (payloads []string) {
	for partitions := map[uint32]bool{}; len(partitions) < int(topic.Partitions); {
		payload := fmt.Sprint("new ", len(payloads))
		partitions[s.publish(topic.Name, event(payload, payload))[0].Partition] = true
		payloads = append(payloads, payload)
	}
	return payloads
}

// receive acks the events of a group until it has received all payloads.
func (s *scenario) receive(topic, group string, payloads []string) {
	ctx := s.ctx()
	sub, err := s.c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: topic, Group: group})
	s.must(err)
	for missing := slices.Clone(payloads); len(missing) > 0; {
		e, err := sub.Next(ctx)
		if err != nil {
			s.t.Fatalf("group %s of topic %s did not receive %q: %v", group, topic, missing, err)
		}
		s.must(sub.Ack(e))
		missing = slices.DeleteFunc(missing, func(p string) bool { return p == string(e.Payload) })
	}
	s.must(sub.Close(ctx))
}

// lag returns the number of due events that a group has not acked.
func (s *scenario) lag(ctx context.Context, topic, group string) (lag uint64) {
	d, err := s.c.Groups.Describe(ctx, topic, group)
	s.must(err)
	for _, p := range d.GetPartitions() {
		lag += p.GetLag()
	}
	return lag
}

// The release 2026-12-25 lost the cursors in empty partitions when it converted format 1. The first
// operation on such a group, of any kind, must cover the events published to those partitions
// since.
func TestGroupsRegainLostCursors(t *testing.T) {
	t.Parallel()
	s := &scenario{t: t, c: open(t, "2026-12-25-converted", 1).c}
	all := uint64(5 + len(s.publishEverywhere(client.Topic{Name: "sparse", Partitions: 8})))

	policy := &almanacv1.GroupPolicy{MaxAttempts: new(uint32(9))}
	latest := &almanacv1.GroupStart{Rule: almanacv1.StartRule_START_RULE_LATEST}
	_, err := s.c.Groups.Alter(s.ctx(),
		&almanacv1.GroupsAlterRequest{Topic: "sparse", Group: "altered", Policy: policy})
	s.must(err)
	_, err = s.c.Groups.Reset(s.ctx(), &almanacv1.GroupsResetRequest{Topic: "sparse", Group: "reset", To: latest})
	s.must(err)
	for group, want := range map[string]uint64{"described": all, "altered": all, "reset": 0} {
		if got := s.lag(s.ctx(), "sparse", group); got != want {
			t.Errorf("group %s has a lag of %d, want %d", group, got, want)
		}
	}
}
