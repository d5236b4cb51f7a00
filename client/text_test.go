package client

import (
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// The client rejects invalid UTF-8 in any string field before it sends anything.
func TestInvalidTextIsAnInvalidArgument(t *testing.T) {
	s, c := start(t)
	ctx := t.Context()
	const bad = "bad\xff"
	large := make([]byte, transport.MaxStreamPublishBytes+1) // large publishes use another path
	publish := func(topic string, events ...NewEvent) func() error {
		return func() error { _, err := c.Events.Publish(ctx, topic, events...); return err }
	}
	subscribe := func(o SubscribeOptions) func() error {
		return func() error { _, err := c.Events.Subscribe(ctx, o); return err }
	}
	for _, test := range []struct {
		field string
		call  func() error
	}{
		{"name", func() error { _, err := c.Events.CreateTopic(ctx, bad, TopicOptions{}); return err }},
		{"name", func() error { _, err := c.Events.DescribeTopic(ctx, bad); return err }},
		{"name", func() error { return c.Events.DeleteTopic(ctx, bad) }},
		{"topic", publish(bad, NewEvent{})},
		{"topic", publish(bad, NewEvent{Payload: large})},
		{"events[1].message_id", publish("t", NewEvent{}, NewEvent{MessageID: bad})},
		{"events[0].headers[1].name", publish("t",
			NewEvent{Payload: large, Headers: []Header{{Name: "é"}, {Name: bad}}})},
		{"events[0].only_if.keyspace",
			publish("t", NewEvent{
				Payload: large, OnlyIf: Guard{
					Keyspace: bad, Compares: []Compare{CompareVersion([]byte("k"), Equal, 0)},
				},
			})},
		{"topic", subscribe(SubscribeOptions{Topic: bad, Group: "g"})},
		{"group", subscribe(SubscribeOptions{Topic: "t", Group: bad})},
		{"keyspace", func() error { _, err := c.Cluster.Ranges(ctx, bad, ""); return err }},
		{"topic", func() error { _, err := c.Cluster.Ranges(ctx, "", bad); return err }},
		{"get.keyspace", func() error { _, err := c.WithKeyspace(bad).Get(ctx, []byte("k")); return err }},
		{"range.keyspace", func() error {
			_, err := c.WithKeyspace(bad).Range(ctx, Prefix(nil), RangeOptions{})
			return err
		}},
		{"put.keyspace", func() error { _, err := c.WithKeyspace(bad).Put(ctx, []byte("k"), nil); return err }},
		{"delete.keyspace", func() error { _, err := c.WithKeyspace(bad).Delete(ctx, Key([]byte("k"))); return err }},
		{"txn.keyspace", func() error { _, err := c.WithKeyspace(bad).Txn(ctx, Txn{}); return err }},
	} {
		err := test.call()
		wantReason(t, err, ReasonInvalid)
		if e := err.(*Error); e.Message != test.field+" is not valid UTF-8" || e.Remedy == "" {
			t.Errorf("%s: got %+v", test.field, e)
		}
	}
	if _, calls := s.Received(); calls != 0 {
		t.Errorf("%d calls were sent", calls)
	}
}

// A guard may come from a server of any version or from a client in any language, so String must
// handle every compare.
func TestComparesAsText(t *testing.T) {
	for want, c := range map[string]*almanacv1.Compare{
		`a version = 3`: {Key: []byte("a"), Number: 3},
		`a to "b c" value != "x"`: {Key: []byte("a"), End: []byte("b c"), Target: almanacv1.Compare_TARGET_VALUE,
			Relation: almanacv1.Compare_RELATION_NOT_EQUAL, Value: []byte("x")},
		`a mod 9 3`: {Key: []byte("a"), Target: almanacv1.Compare_TARGET_MOD_REVISION, Relation: 9,
			Number: 3},
	} {
		if got := (Compare{c}).String(); got != want {
			t.Errorf("got %s, not %s", got, want)
		}
	}
}
