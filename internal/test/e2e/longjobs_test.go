//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// longJobs counts the runs of jobs that last until `finish` ends.
type longJobs struct {
	c      *cluster
	finish context.Context

	mu   sync.Mutex
	runs map[string]int
}

func (l *longJobs) started(topic, group, id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	key := topic + "/" + group + "/" + id
	if l.runs[key]++; l.runs[key] > 1 {
		l.c.t.Errorf("%s: %s runs a second time", proctest.Clock(), key)
	}
}

func (l *longJobs) await(n int) {
	poll.Until(l.c.t, 30*time.Second, "the jobs to start", func(context.Context) string {
		l.mu.Lock()
		defer l.mu.Unlock()
		if len(l.runs) != n {
			return fmt.Sprintf("%d of %d jobs have started", len(l.runs), n)
		}
		return ""
	})
}

// work runs a worker that has room for all jobs, so that it would start any that is redelivered.
func (l *longJobs) work(ctx context.Context, cl *client.Client, topic, group string) {
	o := client.WorkOptions{SubscribeOptions: client.SubscribeOptions{Topic: topic, Group: group}, Concurrency: 100}
	err := cl.Events.Work(ctx, o, func(ctx context.Context, e *client.Event) error {
		l.started(topic, group, e.MessageID)
		select {
		case <-ctx.Done():
			l.c.t.Errorf("%s: %s/%s/%s: %v", proctest.Clock(), topic, group, e.MessageID, context.Cause(ctx))
		case <-l.finish.Done():
		}
		return nil
	})
	if err != nil {
		l.c.t.Error(err)
	}
}

// call sends an HTTP request to one node after the other, until one responds without an error.
func (l *longJobs) call(ctx context.Context, method, path, body string) (lines []map[string]any) {
	for i := 0; ctx.Err() == nil; i++ {
		url := "http://" + l.c.Nodes[i%len(l.c.Nodes)].HTTP + path
		request, _ := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
		request.Close = true
		if response, err := http.DefaultClient.Do(request); err == nil {
			text, err := io.ReadAll(response.Body)
			if _ = response.Body.Close(); err == nil && !strings.Contains(string(text), `"error"`) {
				for line := range strings.Lines(string(text)) {
					lines = append(lines, nil)
					_ = json.Unmarshal([]byte(line), &lines[len(lines)-1])
				}
				return lines
			}
		}
		proctest.Pause(ctx, 50*time.Millisecond)
	}
	return nil
}

// poll runs a worker that uses the HTTP API.
func (l *longJobs) poll(ctx context.Context, topic string) {
	var jobs sync.WaitGroup
	defer jobs.Wait()
	path := "/v1/topics/" + topic + "/groups/polled/"
	for ctx.Err() == nil {
		for _, e := range l.call(ctx, "GET", path+"events?max=10", "") {
			l.started(topic, "polled", fmt.Sprint(e["message_id"]))
			jobs.Go(func() {
				update := func(fields, want string) {
					got := l.call(ctx, "POST", path+"acks", fmt.Sprintf(`{"id":%q%s}`, e["id"], fields))
					if len(got) > 0 && got[0]["outcome"] != want {
						l.c.t.Errorf("%s: %s/%s: %v, want %s", proctest.Clock(), topic, e["message_id"], got, want)
					}
				}
				for proctest.Pause(l.finish, 4*time.Second) {
					update(`,"action":"extend","delay_ms":20000`, "extended")
				}
				update("", "done")
			})
		}
	}
}

// Thirty jobs run exactly once in each kind of group, while every node is first restarted and then
// killed. The jobs outlast their first ack deadline, and at least 20 s.
func TestLongJobsRunOnce(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	ctx, stop := context.WithCancel(t.Context())
	finish, finishJobs := context.WithCancel(ctx)
	l := &longJobs{c: c, finish: finish, runs: map[string]int{}}
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	create := func(args ...string) {
		if a := c.cli(args...); a.code != 0 {
			t.Fatal(a.err)
		}
	}
	const jobs = 30
	topics, groups := []string{"raft", "chain"}, []string{"shared", "ordered", "polled"}
	for _, topic := range topics {
		create("topic", "create", topic, "--partitions", "4", "--replicas", "3", "--protocol", topic)
		for _, group := range groups {
			mode := map[bool]string{true: "--ordered", false: "--shared"}[group == "ordered"]
			create("group", "create", topic, "--group", group, "--ack-deadline", "18s", mode)
		}
		var events []client.NewEvent
		for i := range jobs {
			events = append(events, client.NewEvent{MessageID: fmt.Sprint(i), OrderingKey: fmt.Append(nil, i)})
		}
		if _, err := c.Client.Events.Publish(ctx, topic, events...); err != nil {
			t.Fatal(err)
		}
		for _, cl := range []*client.Client{c.Client, c.NewClient(client.Options{})} {
			workers.Go(func() { l.work(ctx, cl, topic, "shared") })
			workers.Go(func() { l.work(ctx, cl, topic, "ordered") })
			workers.Go(func() { l.poll(ctx, topic) })
		}
	}
	l.await(jobs * len(topics) * len(groups))
	long := time.After(20 * time.Second)
	for _, kill := range []bool{false, true} {
		for _, n := range c.Nodes {
			if kill {
				c.Kill(n, "in turn")
			} else {
				c.Terminate(n)
			}
			c.Healthy(2)
			c.Restart(n)
			c.Healthy(3)
			c.whole("", "chain")
		}
	}
	<-long
	finishJobs()
	for _, topic := range topics {
		for _, group := range groups {
			poll.Until(t, 30*time.Second, "the acks of "+topic+"/"+group, func(ctx context.Context) error {
				r, err := c.Client.Groups.Describe(ctx, topic, group)
				for _, p := range r.GetPartitions() {
					if p.GetLag()+p.GetDead()+uint64(p.GetRetrying()) > 0 {
						return fmt.Errorf("%v", p)
					}
				}
				return err
			})
		}
	}
}

// A node that freezes or loses power does not close its connections. Its members must notice the
// silence, and claim their events elsewhere before the leader gives up on them.
func TestLongJobsSurviveAFrozenGateway(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ctx, stop := context.WithCancel(t.Context())
	finish, finishJobs := context.WithCancel(ctx)
	l := &longJobs{c: c, finish: finish, runs: map[string]int{}}
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	defer finishJobs()
	if _, err := c.Client.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1, Replicas: 3}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Client.Events.Publish(ctx, "t", client.NewEvent{MessageID: "job"}); err != nil {
		t.Fatal(err)
	}
	frozen := c.Nodes[0]
	through := c.NewClient(client.Options{Endpoints: []string{frozen.Address}}) // it discovers the others
	workers.Go(func() { l.work(ctx, through, "t", "g") })
	l.await(1)
	rival := c.NewClient(client.Options{Endpoints: []string{c.Nodes[1].Address}})
	workers.Go(func() { l.work(ctx, rival, "t", "g") })
	proctest.Pause(ctx, 4*time.Second) // the guarantee starts here
	frozen.Pause()
	proctest.Pause(ctx, 11*time.Second) // an election, and the time after which a leader gives up
	frozen.Resume()
	c.Healthy(3)
}

// A member cannot open a stream while the system range is down, so the topic's leader must wait.
func TestLongJobsSurviveAnOutageOfTheSystemRange(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ctx, stop := context.WithCancel(t.Context())
	finish, finishJobs := context.WithCancel(ctx)
	l := &longJobs{c: c, finish: finish, runs: map[string]int{}}
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()
	defer finishJobs()
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(c.Client.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1, Replicas: 1}))
	must(c.Client.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{AckDeadlineMs: new(int64(300_000))},
	}))
	must(c.Client.Events.Publish(ctx, "t", client.NewEvent{MessageID: "job"}))
	ranges, err := c.Client.Cluster.Ranges(ctx, "", "t")
	must(ranges, err)
	survivor := c.Leader(base.RangeID(ranges[0].GetRangeId()))
	others := slices.DeleteFunc(slices.Clone(c.Nodes), func(n *localcluster.Node) bool { return n == survivor })
	through := c.NewClient(client.Options{Endpoints: []string{others[0].Address}})
	workers.Go(func() { l.work(ctx, through, "t", "g") })
	l.await(1)
	rival := c.NewClient(client.Options{Endpoints: []string{survivor.Address}})
	workers.Go(func() { l.work(ctx, rival, "t", "g") })
	proctest.Pause(ctx, 4*time.Second) // the guarantee starts here
	for _, n := range others {
		n.Pause() // the member notices that only once the system range has lost its lease
	}
	proctest.Pause(ctx, 12*time.Second)
	for _, n := range others {
		n.Resume()
	}
	c.Healthy(3)
	proctest.Pause(ctx, 7*time.Second) // the time after which a leader gives up
}
