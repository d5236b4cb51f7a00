package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func connect(t *testing.T, s *almanactest.Server, o client.Options) *client.Client {
	o.Endpoints = []string{s.Endpoint()}
	c, err := client.Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestCreateAppliesTheStatedSettingsToAnExistingTopic(t *testing.T) {
	k := startTasks(t)
	create := func(o client.TopicOptions) (client.Topic, error) {
		o.IfNotExists = true
		return k.c.Events.CreateTopic(k.ctx, "t", o)
	}
	must(create(client.TopicOptions{Partitions: 2, Retention: time.Hour, RateEvents: 5}))(t)
	must(create(client.TopicOptions{Partitions: 2, Retention: day, DedupWindow: new(time.Duration)}))(t)
	const rest = ", which cannot change"
	wantError(t, errorOf(create(client.TopicOptions{Partitions: 3, RateEvents: 6})), "2 partitions instead of 3"+rest)
	wantError(t, errorOf(create(client.TopicOptions{KeyIndex: true})), "without a key index"+rest)
	topic := must(create(client.TopicOptions{}))(t)
	equal(t, fmt.Sprint(topic.Retention, topic.DedupWindow, topic.RateEvents), "24h0m0s 0s 5")
	k.wantWarnings()
}

func TestCreateAppliesTheStatedSettingsToAnExistingGroup(t *testing.T) {
	k := startTasks(t)
	must(k.c.Events.CreateTopic(k.ctx, "mail", client.TopicOptions{}))(t)
	ordered := almanacv1.GroupMode_GROUP_MODE_ORDERED
	for _, policy := range []*almanacv1.GroupPolicy{
		{MaxInFlight: new(uint32(3)), KeyInFlight: new(uint32(3))}, {Mode: ordered}, nil,
		{BackoffMs: new(int64(600_000))}, {BackoffMaxMs: new(int64(2000))},
	} {
		r := &almanacv1.GroupsCreateRequest{Topic: "mail", Group: "g", Policy: policy, IfNotExists: true}
		must(k.c.Groups.Create(k.ctx, r))(t)
	}
	equal(t, k.policy().GetMode(), ordered)
	equal(t, k.policy().GetMaxInFlight(), 3)
	k.wantWarnings()
}

func TestPublishAcceptsANegativeDelay(t *testing.T) {
	c := connect(t, almanactest.Start(t), client.Options{})
	must(c.Events.CreateTopic(t.Context(), "t", client.TopicOptions{}))(t)
	if _, err := c.Events.Publish(t.Context(), "t", client.NewEvent{Delay: -3 * time.Millisecond}); err != nil {
		t.Errorf("a negative delay must mean now: %v", err)
	}
}

func TestTransactionReservesOnlyTheKeysThatItsUserMayWrite(t *testing.T) {
	s := almanactest.Start(t)
	as := func(user string) *client.Client {
		token, err := s.Client().Access.CreateToken(t.Context(),
			&almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: user, User: user}})
		if err != nil {
			t.Fatal(err)
		}
		return connect(t, s, client.Options{Token: token.GetSecret()})
	}
	_, err := s.Client().Access.CreateUser(t.Context(), &almanacv1.CreateUserRequest{
		User: &almanacv1.User{Name: "app", Grants: []string{"read:default/*", "write:default/counter"}},
	})
	root, app := as("root"), as("app")
	if _, setErr := root.Access.Set(t.Context(), true); err != nil || setErr != nil {
		t.Fatal(err, setErr)
	}
	// writerWaits reports whether the transaction's reservation has held back another writer.
	writerWaits := func(key string) bool {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		_, err := root.KV.Put(ctx, []byte(key), nil)
		return err != nil
	}
	runs, finished := 0, errors.New("finished")
	_, err = app.Update(t.Context(), func(tx *client.Tx) error {
		runs++
		for _, key := range []string{"settings", "counter"} {
			if _, err := tx.Get(t.Context(), []byte(key)); err != nil {
				return err
			}
		}
		if runs < 3 {
			_, err := root.KV.Put(t.Context(), []byte("counter"), nil)
			return errors.Join(err, tx.Put([]byte("counter"), nil))
		}
		if readOnly, writable := writerWaits("settings"), writerWaits("counter"); readOnly || !writable {
			t.Errorf("the read-only key is reserved: %v, and the writable one: %v", readOnly, writable)
		}
		return finished
	})
	if !errors.Is(err, finished) {
		t.Error(err)
	}
	_, err = app.Update(t.Context(), func(tx *client.Tx) error {
		return tx.LockForUpdate(t.Context(), client.Key([]byte("settings")), client.Key([]byte("counter")))
	})
	if client.ReasonOf(err) != "permission_denied" {
		t.Errorf("locking a read-only key: %v", err)
	}
}

func TestTransactionCancelsJobsWhoseIDsHaveExpired(t *testing.T) {
	const day = 24 * time.Hour
	s := almanactest.Start(t)
	c, ctx := s.Client(), t.Context()
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	check(c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}))
	sub, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	check(nil, err)
	defer sub.Close(ctx)
	for _, id := range []string{"cancelled", "kept"} {
		check(c.Events.Publish(ctx, "t", client.NewEvent{MessageID: id, Delay: 8 * day}))
		s.Advance(9 * day)
		e, err := sub.Next(ctx)
		check(nil, err)
		check(nil, sub.Nack(client.NackOptions{Delay: 100 * day}, e))
		check(nil, sub.Flush(ctx))
	}
	check(c.Groups.Reset(ctx, &almanacv1.GroupsResetRequest{
		Topic: "t", Group: "g", To: &almanacv1.GroupStart{AtMs: s.Now().Add(-time.Hour).UnixMilli()},
	}))
	s.Advance(30 * day)
	check(c.Update(ctx, func(tx *client.Tx) error {
		return tx.CancelIfUnfinished("t", client.EventRef{MessageID: "cancelled"}, client.EventRef{MessageID: "none"})
	}))
	s.Advance(100 * day)
	if e, err := sub.Next(ctx); err != nil || e.MessageID != "kept" {
		t.Errorf("the next job is %+v, %v", e, err)
	}
}

func TestJobsBehindAWaitingKeyOutliveRetentionInOrder(t *testing.T) {
	const day = 24 * time.Hour
	s := almanactest.Start(t)
	c, ctx := s.Client(), t.Context()
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	check(c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1, Retention: day}))
	check(c.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED},
	}))
	sub, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	check(nil, err)
	defer sub.Close(ctx)
	ids := []string{"a", "b", "c"}
	for _, id := range ids {
		check(c.Events.Publish(ctx, "t", client.NewEvent{MessageID: id, OrderingKey: []byte("k")}))
	}
	e, err := sub.Next(ctx)
	check(nil, err)
	check(nil, sub.Nack(client.NackOptions{Delay: 100 * day}, e))
	check(nil, sub.Flush(ctx))
	s.Advance(10 * day)
	poll.Until(t, time.Minute, "no job holds back the cursor", func(ctx context.Context) int {
		g, err := c.Groups.Describe(ctx, "t", "g")
		check(nil, err)
		return len(ids) - int(g.Partitions[0].Retrying)
	})
	s.Advance(100 * day)
	for _, id := range ids {
		e, err := sub.Next(ctx)
		if err != nil || e.MessageID != id {
			t.Fatalf("the next job is %+v, %v; want %s", e, err, id)
		}
		check(nil, sub.Ack(e))
	}
}
