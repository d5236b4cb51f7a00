//go:build e2e

package badinput

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// eventsAPI are the services for events of a node in this process.
type eventsAPI struct {
	almanacv1.EventsClient
	groups  almanacv1.GroupsClient
	letters almanacv1.DeadLettersClient
}

func serveEvents(t *testing.T) eventsAPI {
	t.Helper()
	n, err := node.Start(quick(t.TempDir()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { stop(n) })
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return eventsAPI{
		almanacv1.NewEventsClient(conn), almanacv1.NewGroupsClient(conn), almanacv1.NewDeadLettersClient(conn),
	}
}

// itemError is the error of one event of a request.
type itemError struct{ why *almanacv1.Error }

func (e itemError) Error() string { return e.why.GetMessage() }

// refusal is why a request failed; zero if it did not.
func refusal(err error) (reason, text string) {
	if item := (itemError{}); errors.As(err, &item) {
		return item.why.GetDetail().GetReason(), item.Error() + "; " + item.why.GetDetail().GetRemedy()
	}
	for _, d := range status.Convert(err).Details() {
		if d, ok := d.(*almanacv1.ErrorDetail); ok && d.GetRemedy() != "" {
			return d.GetReason(), status.Convert(err).Message() + "; " + d.GetRemedy()
		}
	}
	if err != nil {
		return "no reason or remedy", err.Error()
	}
	return "", ""
}

// endOf returns the error with which a stream of answers ends; nil if all came.
func endOf[T any](stream grpc.ServerStreamingClient[T], err error) error {
	for err == nil {
		_, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// wantAnswers makes requests, each with the reason that it must be refused for, or none.
func wantAnswers(t *testing.T, requests []badRequest) {
	t.Helper()
	for _, r := range requests {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		if reason, text := refusal(r.ask(ctx)); reason != r.reason || !strings.Contains(text, r.says) {
			t.Errorf("%s: %q, %s; want %q and %q", r.name, reason, text, r.reason, r.says)
		}
		cancel()
	}
}

type badRequest struct {
	name, reason, says string
	ask                func(context.Context) error
}

func TestInvalidPublishesAreRejected(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	api := serveEvents(t)
	for name, c := range map[string]*almanacv1.CreateTopicRequest{
		"t": {MaxHorizonMs: 3_600_000, MaxEventBytes: 1000}, "keys": {KeyIndex: true}, "full": {},
	} {
		c.Name = name
		if _, err := api.CreateTopic(t.Context(), c); err != nil {
			t.Fatal(err)
		}
	}
	// publish returns why the request, or else the first of its events, was refused.
	publish := func(topic string, atomic bool, events ...*almanacv1.NewEvent) func(context.Context) error {
		return func(ctx context.Context) error {
			r, err := api.Publish(ctx, &almanacv1.PublishRequest{Topic: topic, Events: events, Atomic: atomic})
			if err == nil && r.GetResults()[0].GetError() != nil {
				return itemError{r.GetResults()[0].GetError()}
			}
			return err
		}
	}
	quota := func(bytes uint64) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := api.AlterTopic(ctx, &almanacv1.AlterTopicRequest{Name: "full", QuotaBytes: &bytes})
			return err
		}
	}
	year := time.Now().AddDate(1, 0, 0).UnixMilli()
	wantAnswers(t, []badRequest{
		{"no topic", "not_found", "topic create", publish("none", false, &almanacv1.NewEvent{})},
		{"an empty event", "", "", publish("t", false, &almanacv1.NewEvent{})},
		{"due before 1970", "invalid_argument", "negative", publish("t", false, &almanacv1.NewEvent{DueMs: -5})},
		{"a negative delay", "invalid_argument", "negative", publish("t", false, &almanacv1.NewEvent{DelayMs: -5})},
		{"a due time and a delay", "invalid_argument", "one",
			publish("t", false, &almanacv1.NewEvent{DelayMs: 5, DueMs: 5})},
		{"due in nanoseconds", "invalid_argument", "nanoseconds",
			publish("t", false, &almanacv1.NewEvent{DueMs: 1795226232467000000})},
		{"due beyond the topic's horizon", "invalid_argument", "3600000",
			publish("t", false, &almanacv1.NewEvent{DueMs: year})},
		{"an event above the topic's limit", "too_large", "1000",
			publish("t", false, &almanacv1.NewEvent{Payload: make([]byte, 1001)})},
		{"a huge payload", "too_large", "4194304",
			publish("t", false, &almanacv1.NewEvent{Payload: make([]byte, 4<<20+1)})},
		{"a long id", "too_large", "1024",
			publish("t", false, &almanacv1.NewEvent{MessageId: strings.Repeat("i", 1025)})},
		{"expect_last without a key", "invalid_argument", "ordering_key",
			publish("keys", false, &almanacv1.NewEvent{ExpectLast: proto.Int64(-1)})},
		{"expect_last without an index", "invalid_argument", "key_index",
			publish("t", false, &almanacv1.NewEvent{OrderingKey: []byte("k"), ExpectLast: proto.Int64(-1)})},
		{"expect_last and replace", "invalid_argument", "mutually exclusive", publish("keys", false,
			&almanacv1.NewEvent{OrderingKey: []byte("k"), MessageId: "m", Replace: true, ExpectLast: proto.Int64(-1)})},
		{"another event than expected", "conflict", "retry with an updated expect_last",
			publish("keys", false, &almanacv1.NewEvent{OrderingKey: []byte("k"), ExpectLast: proto.Int64(5)})},
		{"replace without an id", "invalid_argument", "message_id",
			publish("t", false, &almanacv1.NewEvent{Replace: true})},
		{"atomic over two partitions", "invalid_argument", "same ordering key",
			publish("t", true, &almanacv1.NewEvent{MessageId: "a"}, &almanacv1.NewEvent{MessageId: "b"},
				&almanacv1.NewEvent{MessageId: "c"})},
		{"the first event", "", "", publish("full", false,
			&almanacv1.NewEvent{OrderingKey: []byte("k"), Payload: make([]byte, 100)})},
		{"a quota below what is there", "", "", quota(80)},
		{"an event above the quota", "quota_exceeded", "",
			publish("full", false, &almanacv1.NewEvent{OrderingKey: []byte("k")})},
		{"a larger quota", "", "", quota(1 << 20)},
		{"an event that fits again", "", "", publish("full", false, &almanacv1.NewEvent{OrderingKey: []byte("k")})},
		{"a dedup window of years", "invalid_argument", "365 days", func(ctx context.Context) error {
			_, err := api.CreateTopic(ctx,
				&almanacv1.CreateTopicRequest{Name: "u", DedupWindowMs: proto.Int64(366 * 24 * 3600 * 1000)})
			return err
		}},
	})
}

func TestInvalidGroupRequestsAreRejected(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	api := serveEvents(t)
	for _, name := range []string{"t", "other"} {
		if _, err := api.CreateTopic(t.Context(),
			&almanacv1.CreateTopicRequest{Name: name, Partitions: 1}); err != nil {
			t.Fatal(err)
		}
	}
	group := func(
		topic, name string, start *almanacv1.GroupStart, p *almanacv1.GroupPolicy,
	) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := api.groups.Create(ctx,
				&almanacv1.GroupsCreateRequest{Topic: topic, Group: name, Start: start, Policy: p})
			return err
		}
	}
	reset := func(name string, to *almanacv1.GroupStart, partition *uint32) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := api.groups.Reset(ctx,
				&almanacv1.GroupsResetRequest{Topic: "t", Group: name, To: to, Partition: partition})
			return err
		}
	}
	redrive := func(s *almanacv1.DeadLetterSelection) func(context.Context) error {
		return func(ctx context.Context) error {
			stream, err := api.letters.Redrive(ctx, &almanacv1.DeadLettersRedriveRequest{Select: s})
			return endOf(stream, err)
		}
	}
	// The token of one topic, for another.
	for _, e := range []string{"a", "b"} {
		if _, err := api.Publish(t.Context(), &almanacv1.PublishRequest{
			Topic: "other", Events: []*almanacv1.NewEvent{{MessageId: e, DelayMs: 3_600_000}},
		}); err != nil {
			t.Fatal(err)
		}
	}
	list := func(topic string, token []byte) func(context.Context) error {
		return func(ctx context.Context) error {
			stream, err := api.List(ctx, &almanacv1.EventsListRequest{Topic: topic, Token: token})
			return endOf(stream, err)
		}
	}
	first, err := api.List(t.Context(), &almanacv1.EventsListRequest{Topic: "other", Limit: 1})
	if err != nil {
		t.Fatal(err)
	}
	page, err := first.Recv()
	if err != nil || len(page.GetToken()) == 0 {
		t.Fatalf("the first page is %v, %v", page, err)
	}
	subscribe := func(open *almanacv1.SubscribeOpen) func(context.Context) error {
		return func(ctx context.Context) error {
			stream, err := api.Subscribe(ctx)
			if err != nil {
				return err
			}
			if err := stream.Send(&almanacv1.SubscribeRequest{
				Request: &almanacv1.SubscribeRequest_Open{Open: open},
			}); err != nil {
				return err
			}
			_, err = stream.Recv()
			return err
		}
	}
	later := time.Now().Add(24 * time.Hour).UnixMilli()
	wantAnswers(t, []badRequest{
		{"a group of no topic", "not_found", "topic create", group("none", "g", nil, nil)},
		{"no window", "invalid_argument", "window",
			group("t", "g", nil, &almanacv1.GroupPolicy{Window: proto.Uint32(0)})},
		{"a large window", "invalid_argument", "1000000",
			group("t", "g", nil, &almanacv1.GroupPolicy{Window: proto.Uint32(1_000_001)})},
		{"a large retry list", "invalid_argument", "1000000",
			group("t", "g", nil, &almanacv1.GroupPolicy{RetryLimit: proto.Uint32(1_000_001)})},
		{"a start in the future", "invalid_argument", "in the future",
			group("t", "g", &almanacv1.GroupStart{AtMs: later}, nil)},
		{"a group", "", "", group("t", "g", nil, nil)},
		{"the same again", "already_exists", "group alter", group("t", "g", nil, nil)},
		{"a reset into the future", "invalid_argument", "in the future",
			reset("g", &almanacv1.GroupStart{AtMs: later}, nil)},
		{"a reset to a position above the clock", "invalid_argument", "in the future",
			reset("g", &almanacv1.GroupStart{Position: &almanacv1.Position{DueMs: later}}, proto.Uint32(0))},
		{"a reset of no group", "not_found", `"none"`, reset("none", nil, nil)},
		{"a member with another policy", "invalid_argument", "group alter",
			subscribe(&almanacv1.SubscribeOpen{
				Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{MaxAttempts: proto.Uint32(9)},
			})},
		{"a member with another mode", "invalid_argument", "group alter",
			subscribe(&almanacv1.SubscribeOpen{Topic: "t", Group: "g", Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED})},
		{"a redrive of a number that is gone", "", "",
			redrive(&almanacv1.DeadLetterSelection{
				Topic: "t", Group: "g", Partition: proto.Uint32(0), Number: proto.Uint64(7),
			})},
		{"a redrive for no group", "not_found", `"none"`,
			redrive(&almanacv1.DeadLetterSelection{Topic: "t", Group: "none"})},
		{"a token", "", "", list("other", page.GetToken())},
		{"a token of another topic", "invalid_argument", "without a token", list("t", page.GetToken())},
		{"a token of nothing", "invalid_argument", "", list("t", []byte("x"))},
	})
}
