package client

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

// joinTenants runs a worker for topics that `setUp` may refuse, and sends it the topic of each job.
func joinTenants(t *testing.T, c *Client, n int, setUp func(i int) error) (ran <-chan string, ended <-chan error) {
	var groups []workerGroup
	for i := range n {
		o := SubscribeOptions{Topic: fmt.Sprint("tenant-", i), Group: "g"}
		must[Topic](t)(c.Events.CreateTopic(t.Context(), o.Topic, TopicOptions{Partitions: 1}))
		groups = append(groups, workerGroup{o, func(context.Context) error { return setUp(i) }})
	}
	topics, result := make(chan string, n), make(chan error, 1)
	w := newWorker(&WorkOptions{}, func(e *Event) jobPlan {
		topics <- e.Topic
		return jobPlan{run: func(*job) ([]byte, error) { return nil, nil }}
	})
	go func() {
		defer close(result)
		result <- w.serve(t.Context(), c, groups...)
	}()
	t.Cleanup(func() { <-result })
	return topics, result
}

func publishTo(t *testing.T, c *Client, topic string) {
	t.Helper()
	if _, err := c.Events.Publish(t.Context(), topic, NewEvent{}); err != nil {
		t.Fatal(err)
	}
}

func TestWorkerServesOtherQueuesUntilRefusedOneExists(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		var warning string
		c.onWarning = func(message string) { warning = message }
		var hasRoom atomic.Bool
		ran, _ := joinTenants(t, c, 2, func(i int) error {
			if i == 0 && !hasRoom.Load() {
				return &Error{Reason: ReasonTooLarge, Message: "no room"}
			}
			return nil
		})
		publishTo(t, c, "tenant-0")
		publishTo(t, c, "tenant-1")
		if topic := <-ran; topic != "tenant-1" || !strings.Contains(warning, `"tenant-0"`) {
			t.Errorf("a job of %s has run, after the warning %q", topic, warning)
		}
		hasRoom.Store(true)
		if topic := <-ran; topic != "tenant-0" {
			t.Errorf("a job of %s has run", topic)
		}
	})
}

func TestWorkerFailsIfAllItsQueuesAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		_, ended := joinTenants(t, c, 2, func(int) error { return &Error{Reason: ReasonTooLarge} })
		if err := <-ended; ReasonOf(err) != ReasonTooLarge {
			t.Errorf("got %v", err)
		}
	})
}

func TestWorkerPassesManyEmptyQueuesQuickly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, c := start(t)
		ran, _ := joinTenants(t, c, 100, func(int) error { return nil })
		publishTo(t, c, "tenant-99")
		began := time.Now()
		<-ran
		if took := time.Since(began); took > time.Second {
			t.Errorf("the last queue's job has waited %s", took)
		}
	})
}

func TestWorkerKeepsWarningWhileTheNodesHaveNoRoomForItsStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := start(t)
		var full atomic.Bool
		refuse := grpc.WithChainStreamInterceptor(func(
			ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
			o ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			if full.Load() && method == almanacv1.Events_Subscribe_FullMethodName {
				return nil, &Error{Reason: ReasonBusy, Message: "the limit is 1", RetryAfter: time.Second}
			}
			return open(ctx, d, conn, method, o...)
		})
		dial := []grpc.DialOption{clienttest.Network{"a:1": s}.DialOption(), refuse}
		c := must[*Client](t)(Open(t.Context(), Options{Endpoints: []string{"a:1"}, DialOptions: dial}))
		t.Cleanup(func() { _ = c.Close() })
		var warnings atomic.Int32
		c.onWarning = func(message string) {
			if strings.Contains(message, `"tenant-0"`) && strings.Contains(message, "the limit is 1") {
				warnings.Add(1)
			}
		}
		ran, _ := joinTenants(t, c, 1, func(int) error { return nil })
		<-time.After(time.Second)
		full.Store(true)
		s.BreakStreams()
		<-time.After(30 * time.Second)
		if n := warnings.Load(); n != 3 {
			t.Errorf("got %d warnings", n)
		}
		full.Store(false)
		publishTo(t, c, "tenant-0")
		<-ran
	})
}
