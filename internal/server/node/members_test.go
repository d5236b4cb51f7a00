package node

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// HTTP-only consumers receive events at one node and ack them at another while the topic's leader
// dies. No event is lost or delivered early.
func TestMembersOverHTTP(t *testing.T) {
	t.Parallel()
	options := joined(t, 3)
	for i := range options {
		options[i].HTTPAPI = true
	}
	nodes := startAll(t, options)
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)
	poll.Until(t, 20*time.Second, "a topic", func(ctx context.Context) error {
		_, err := connect(t, nodes...).Events.CreateTopic(ctx, "t",
			client.TopicOptions{Partitions: 2, IfNotExists: true})
		return err
	})
	const events = 60
	missing := make(map[string]bool)
	for i := range events {
		id := fmt.Sprint("m", i)
		missing[id] = true
		poll.Until(t, 20*time.Second, "event "+id, func(ctx context.Context) error { // a later try does nothing more
			_, err := say(ctx, nodes[i%3], "POST", fmt.Sprintf("events?id=%s&in=%dms", id, i%3*1500), "p")
			return err
		})
	}
	alive, round := nodes, 0
	poll.Until(t, 20*time.Second, "every event is acked", func(ctx context.Context) error {
		if round++; round == 5 {
			lead := leaderOf(t, alive, "t")
			stop(nodes[lead])
			alive = append(append([]*Node{}, nodes[:lead]...), nodes[lead+1:]...)
		}
		got, err := say(ctx, alive[round%len(alive)], "GET", "groups/g/events?max=5&wait=1s", "")
		if err != nil {
			return err
		}
		var acks bytes.Buffer
		ids := make(map[string]string)
		for line := range strings.Lines(got) {
			var e struct {
				ID        string
				MessageID string `json:"message_id"`
				DueMS     int64  `json:"due_ms"`
			}
			if err := json.Unmarshal([]byte(line), &e); err != nil {
				t.Fatalf("%s: %v", line, err)
			}
			// the oracle knows the time of the others to within a message
			if early := e.DueMS - time.Now().UnixMilli(); early > 250 {
				t.Errorf("%s came %d ms early", e.MessageID, early)
			}
			ids[e.ID] = e.MessageID
			fmt.Fprintf(&acks, "{\"id\":%q}\n", e.ID)
		}
		answer, err := say(ctx, alive[(round+1)%len(alive)], "POST", "groups/g/acks", acks.String())
		if err != nil {
			return err
		}
		for line := range strings.Lines(answer) {
			var a struct{ ID, Outcome string }
			if err := json.Unmarshal([]byte(line), &a); err != nil {
				t.Fatalf("%s: %v", line, err)
			}
			if a.Outcome == "done" || a.Outcome == "already" {
				delete(missing, ids[a.ID])
			}
		}
		if len(missing) > 0 || round < 5 {
			return fmt.Errorf("%d are missing", len(missing))
		}
		return nil
	})
}

// leaderOf returns the index of the node that leads the first range of a topic.
func leaderOf(t *testing.T, nodes []*Node, topic string) (lead int) {
	t.Helper()
	poll.Until(t, 20*time.Second, "the topic has a leader", func(ctx context.Context) error {
		found, err := memberOf(nodes[0]).router.Ranges(ctx, catalogue.RangesSpan(), 0)
		if err != nil {
			return err
		}
		last := found[len(found)-1].Range
		for i, n := range nodes {
			if v := memberOf(n).store.Replica(last); last > base.DefaultRange && v != nil && v.Serving {
				lead = i
				return nil
			}
		}
		return fmt.Errorf("range %d has no leader", last)
	})
	return lead
}

// say sends a request about the topic t, and returns the body of the answer.
func say(ctx context.Context, n *Node, method, path, body string) (string, error) {
	r, err := http.NewRequestWithContext(ctx, method, "http://"+n.HTTPAddress()+"/v1/topics/t/"+path,
		strings.NewReader(body))
	if err != nil {
		return "", err
	}
	r.Close = true
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%d %s", resp.StatusCode, b)
	}
	return string(b), err
}
