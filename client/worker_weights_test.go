package client

import (
	"context"
	"math"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

// runWeighted serves the topics "a" and "b" with the weights 4 and 1, and returns the topics of the
// first n jobs that start. It calls `started` with the number of each.
func runWeighted(t *testing.T, c *Client, slots, n int, length time.Duration, started func(int)) string {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	var mu sync.Mutex
	var order strings.Builder
	run := func(j *job) ([]byte, error) {
		mu.Lock()
		order.WriteString(j.event.Topic)
		number := order.Len()
		mu.Unlock()
		if number == n {
			cancel()
		}
		started(number)
		<-time.After(length + time.Duration(number)*time.Microsecond)
		return nil, nil
	}
	w := newWorker(&WorkOptions{Concurrency: slots}, func(*Event) jobPlan { return jobPlan{run: run} })
	w.shares = []float64{0.8, 0.2}
	var groups []workerGroup
	for i, topic := range []string{"a", "b"} {
		o := SubscribeOptions{Topic: topic, Group: "g", Prefetch: weightedPrefetch(slots, w.shares[i])}
		groups = append(groups, workerGroup{SubscribeOptions: o})
	}
	if err := w.serve(ctx, c, groups...); err != nil || order.Len() < n {
		t.Fatalf("the worker ended with %v after %d jobs", err, order.Len())
	}
	return order.String()[:n]
}

func startWithBacklogs(t *testing.T, a, b int) *Client {
	_, c := start(t)
	return withBacklogs(t, c, a, b)
}

func withBacklogs(t *testing.T, c *Client, a, b int) *Client {
	for topic, n := range map[string]int{"a": a, "b": b} {
		must[Topic](t)(c.Events.CreateTopic(t.Context(), topic, TopicOptions{Partitions: 1}))
		if n > 0 {
			must[[]Published](t)(c.Events.Publish(t.Context(), topic, make([]NewEvent, n)...))
		}
	}
	return c
}

// A long job outlasts the prefetched events, so that the next slot finds all inboxes empty.
func TestWeightsHoldForAnyNumberOfSlotsAndLengthOfJobs(t *testing.T) {
	for _, slots := range []int{1, 100} {
		for _, length := range []time.Duration{10 * time.Millisecond, 2 * pooledSurplusTimeout} {
			synctest.Test(t, func(t *testing.T) {
				n := 2*slots + 48
				order := runWeighted(t, startWithBacklogs(t, n, n), slots, n, length, func(int) {})
				if got := strings.Count(order, "b"); got != n/5 && got != n/5+1 {
					t.Errorf("%d slots with jobs of %v started %s", slots, length, order)
				}
			})
		}
	}
}

func TestIdleQueueLeavesItsShareAndSavesNoCredit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startWithBacklogs(t, 0, 50)
		order := runWeighted(t, c, 1, 35, 10*time.Millisecond, func(number int) {
			if number == 20 {
				must[[]Published](t)(c.Events.Publish(t.Context(), "a", make([]NewEvent, 50)...))
			}
		})
		if want := strings.Repeat("b", 20) + "aaaabaaaabaaaab"; order != want {
			t.Errorf("got %s, want %s", order, want)
		}
	})
}

func TestWeightedWorkerPrefetchesFewJobsForOneSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const slots = 10
		server, c := start(t)
		runWeighted(t, withBacklogs(t, c, 100, 100), slots, slots+1, time.Minute, func(number int) {
			if number != slots {
				return
			}
			<-time.After(time.Second / 2)
			if held := server.HandedOut("a", "g"); held > 2*slots+9 {
				t.Errorf("the worker holds %d jobs of one queue", held)
			}
			<-time.After(time.Second/2 + time.Millisecond)
			if held := server.HandedOut("a", "g") + server.HandedOut("b", "g"); held != slots {
				t.Errorf("after a second, the worker holds %d jobs", held)
			}
		})
	})
}

func TestExtremeWeightsKeepVirtualTimesFinite(t *testing.T) {
	heavy, light := &servedQueue{Queue: NewQueue("a", QueueOptions{})}, &servedQueue{Queue: NewQueue("b", QueueOptions{})}
	weights := map[*Queue]float64{heavy.Queue: math.MaxFloat64, light.Queue: math.SmallestNonzeroFloat64}
	shares := must[[]float64](t)(sharesOf([]*servedQueue{heavy, light}, weights))
	first, second := &sourceQueue{stride: strideOf(shares[0])}, &sourceQueue{stride: strideOf(shares[1])}
	p := &eventSource{queues: []*sourceQueue{first, second}, active: []*sourceQueue{first, second}}
	p.charge(1)
	p.charge(1)
	p.charge(0)
	if p.active[0] != first || first.virtualTime != 1 || second.virtualTime != maxStride {
		t.Errorf("the virtual times are %v and %v", first.virtualTime, second.virtualTime)
	}
}

func TestLimitedQueueAsksAheadForItsShareOfTheSlots(t *testing.T) {
	d := demand{limited: true, waiting: 1, batch: 1, slots: 80, handling: 10 * demandHorizon}
	synctest.Test(t, func(t *testing.T) {
		d.periodBegan = time.Now()
		d.recent[0] = 50
		d.update(0)
	})
	if d.wanted != 1+8 {
		t.Errorf("the queue asks for %d events", d.wanted)
	}
}

// limitedStream makes the group of the topic "a" limited. It passes on credits only for the events
// that the client wants, and adds a round trip, and the interval for each event.
type limitedStream struct {
	grpc.ClientStream
	interval         time.Duration
	limited          bool
	credits, granted uint64
}

func (s *limitedStream) SendMsg(m any) error {
	request, _ := m.(*almanacv1.SubscribeRequest)
	if request.GetOpen().GetTopic() == "a" {
		s.limited = true
	}
	if credit := request.GetCredit(); credit != nil && s.limited {
		s.credits += uint64(credit.Credits)
		granted := max(s.granted, min(s.credits, credit.GetWanted()))
		credit.Credits = uint32(granted - s.granted)
		s.granted = granted
	}
	return s.ClientStream.SendMsg(m)
}

func (s *limitedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	response, _ := m.(*almanacv1.SubscribeResponse)
	if opened := response.GetOpened(); opened != nil {
		opened.Limited = s.limited
	}
	if deliveries := response.GetDeliveries(); deliveries != nil && s.limited {
		deliveries.Limited = true
		<-time.After(2*time.Millisecond + time.Duration(len(deliveries.Events))*s.interval)
	}
	return err
}

func startLimited(t *testing.T, interval time.Duration, a, b int) *Client {
	server := clienttest.Start()
	t.Cleanup(server.Stop)
	limit := grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, options...)
		return &limitedStream{ClientStream: stream, interval: interval}, err
	})
	c := must[*Client](t)(Open(t.Context(), Options{
		Endpoints: []string{"a:1"}, DialOptions: []grpc.DialOption{clienttest.Network{"a:1": server}.DialOption(), limit},
	}))
	t.Cleanup(func() { _ = c.Close() })
	return withBacklogs(t, c, a, b)
}

func TestQueueKeepsItsWeightBelowItsLimit(t *testing.T) {
	for _, slots := range []int{10, 100} {
		for _, length := range []time.Duration{100 * time.Millisecond, 500 * time.Millisecond, 2 * time.Second} {
			synctest.Test(t, func(t *testing.T) {
				n := 2*slots + 80
				order := runWeighted(t, startLimited(t, 0, n, n), slots, n, length, func(int) {})
				if got := strings.Count(order, "b"); got != n/5 && got != n/5+1 {
					t.Errorf("%d slots with jobs of %v started %s", slots, length, order)
				}
			})
		}
	}
}

func TestQueueThatItsLimitHoldsBackLeavesItsShare(t *testing.T) {
	for _, interval := range []time.Duration{maxLimitedWait / 2, 10 * maxLimitedWait} {
		synctest.Test(t, func(t *testing.T) {
			c := startLimited(t, interval, 400, 400)
			began := time.Now()
			var took time.Duration
			runWeighted(t, c, 1, 400, 5*time.Millisecond, func(int) { took = time.Since(began) })
			if took > 2700*time.Millisecond { // The jobs themselves need 2.1 s.
				t.Errorf("with an event each %v, the jobs took %v", interval, took)
			}
		})
	}
}
