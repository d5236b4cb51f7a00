package node

import (
	"fmt"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// checkPublishOutcomes runs transactions of events alone, and of events and keys.
func checkPublishOutcomes(t *testing.T, c *client.Client) {
	ctx := poll.Context(t, time.Minute)
	for topic, partitions := range map[string]uint32{"one": 1, "many": 8} {
		if _, err := c.Events.CreateTopic(ctx, topic, client.TopicOptions{Partitions: partitions}); err != nil {
			t.Fatal(err)
		}
		for _, withKey := range []bool{false, true} {
			event := func(id string, replace bool) client.NewEvent {
				return client.NewEvent{MessageID: fmt.Sprint(id, withKey), Replace: replace, Delay: time.Hour}
			}
			for _, id := range []string{"a", "b", "c", "gone"} {
				if _, err := c.Events.Publish(ctx, topic, event(id, false)); err != nil {
					t.Fatal(err)
				}
			}
			var got client.CommitResult
			revision, err := c.Update(ctx, func(tx *client.Tx) error {
				tx.OnCommit(func(r client.CommitResult) { got = r })
				if withKey {
					_ = tx.Put([]byte("k"), nil)
				}
				_ = tx.Publish(topic, event("a", false), event("new", false), event("b", true), event("fresh", true))
				_ = tx.Cancel(topic, client.EventRef{MessageID: event("gone", false).MessageID})
				return tx.Publish(topic, client.NewEvent{}, event("new", false), event("c", false), event("c", true),
					event("d", false), event("d", true), event("d", true))
			})
			const done, duplicate, replaced = client.PublishDone, client.PublishDuplicate, client.PublishReplaced
			want := []client.PublishOutcome{
				duplicate, done, replaced, done, done, duplicate, duplicate, replaced, done, replaced, replaced,
			}
			if err != nil || got.Revision != revision || !slices.Equal(got.Publishes, want) {
				t.Errorf("topic %s, with a key %v: got %v, %v, want %v", topic, withKey, got, err, want)
			}
			if _, err := c.Events.Publish(ctx, topic, event("a", false)); err != nil {
				t.Errorf("the duplicate's message ID is still locked: %v", err)
			}
		}
	}
}

func TestCommitReportsPublishOutcomes(t *testing.T) {
	t.Parallel()
	nodeAndFake(t, checkPublishOutcomes)
}

// The retry must not report the first attempt's own event as a duplicate.
func TestRetriedCommitReportsNoFalseDuplicate(t *testing.T) {
	t.Parallel()
	c := startHTTP(t)
	var begun almanacv1.BeginResponse
	c.ok("Transactions/Begin", "{}", &begun)
	const unknown, published = almanacv1.PublishOutcome(0), almanacv1.PublishOutcome_PUBLISH_OUTCOME_PUBLISHED
	for again, want := range [][]almanacv1.PublishOutcome{{published, published}, {unknown, published}} {
		var got almanacv1.CommitResponse
		c.ok("Transactions/Commit", fmt.Sprintf(`{"requestId":{"clientId":"7","number":"%d","again":%t},"items":[`+
			`{"put":{"key":"aw=="}},{"publish":{"topic":"t","events":[{"messageId":"a"},{}]}}]}`,
			begun.Snapshot>>18<<20, again == 1), &got)
		if !slices.Equal(got.PublishOutcomes, want) {
			t.Errorf("attempt %d: got %v, want %v", again, got.PublishOutcomes, want)
		}
	}
}
