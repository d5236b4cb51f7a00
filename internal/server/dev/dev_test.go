package dev

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func start(t *testing.T, o Options) (*Node, *client.Client, context.Context) {
	t.Parallel()
	return startAlone(t, o)
}

// startAlone is start for a test that must not run in parallel with others.
func startAlone(t *testing.T, o Options) (*Node, *client.Client, context.Context) {
	ctx := poll.Context(t, time.Minute)
	n, err := Start(ctx, o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		n.Stop()
		if _, err := os.Stat(n.DataDir()); err == nil {
			t.Error("the temporary directory remains")
		}
	})
	c, err := client.Open(ctx, client.Options{Endpoints: []string{n.Address()}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return n, c, ctx
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want an error with %q", err, text)
	}
}

func TestInvalidOptionsAreRejected(t *testing.T) {
	for want, o := range map[string]Options{
		"not a loopback":  {Listen: "0.0.0.0:0"},
		`--http ":0" is`:  {HTTP: ":0"},
		"2000 to 2200":    {At: time.Unix(1, 0)},
		"too little for ": {Memory: 1 << 20},
	} {
		wantError(t, o.Validate(), want)
	}
}

func TestAdvanceOverHTTP(t *testing.T) {
	n, _, _ := start(t, Options{At: time.UnixMilli(2e12)})
	for body, want := range map[string]string{
		`{"to_ms": 3000000000000}`:         `"3000000`,
		`{"to_ms": 1000000000000}`:         "backwards",
		`{"by_ms": -1}`:                    "backwards",
		`{"by_ms": "9223372036854775807"}`: "2000 to 2200",
		`{"next": true}`:                   "no event is pending",
		`{"next": false}`:                  "no target",
	} {
		r, _ := http.NewRequest(http.MethodPost, "http://"+n.HTTPAddress()+"/almanac.v1.Dev/Advance", strings.NewReader(body))
		r.Header.Set("Content-Type", "application/json")
		r.Close = true
		response, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		text, _ := io.ReadAll(response.Body)
		if _ = response.Body.Close(); !strings.Contains(string(text), want) {
			t.Errorf("%s returns %s", body, text)
		}
	}
}

func TestAdvanceReportsWhereItRanOutOfStops(t *testing.T) {
	n, c, ctx := start(t, Options{At: time.Date(2030, 1, 1, 0, 30, 0, 0, time.UTC)})
	if _, err := c.Events.CreateTopic(ctx, "t", client.TopicOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Schedules.Put(ctx, "t", "s", client.ScheduleDefinition{Every: time.Hour}); err != nil {
		t.Fatal(err)
	}
	n.maxStops = 5
	_, err := n.AdvanceBy(ctx, 1e9)
	wantError(t, err, "reached only 2030-01-01T05:00:00")
}

func TestFullStoresRejectWrites(t *testing.T) {
	tier.Long(t)
	_, c, ctx := start(t, Options{Memory: 256 << 20})
	value := make([]byte, 1<<20)
	_, _ = rand.Read(value)
	var err error
	for i := 0; i < 400 && err == nil; i++ {
		_, err = c.KV.Put(ctx, fmt.Append(nil, i), value)
	}
	if wantError(t, err, "128 MiB"); client.ReasonOf(err) != client.ReasonDiskFull {
		t.Errorf("the reason is %q", client.ReasonOf(err))
	}
}

// Each part fills the node's memory for writes, so the second must wait for the first. The node is
// small and runs alone, so that a commit fits into its timeout under the race detector too.
func TestLargeCommitOverTwoRangesSucceeds(t *testing.T) {
	_, c, ctx := startAlone(t, Options{Memory: 256 << 20})
	if _, err := c.Cluster.Split(ctx, &almanacv1.SplitRequest{Key: []byte("m")}); err != nil {
		t.Fatal(err)
	}
	commit := &almanacv1.CommitRequest{}
	for i := range 50 {
		put := &almanacv1.PutRequest{Key: fmt.Appendf(nil, "%c%d", "az"[i%2], i), Value: make([]byte, 100_000)}
		commit.Items = append(commit.Items, &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Put{Put: put}})
	}
	// Unlike the client's Update, a single call cannot succeed by a lucky retry.
	for range 3 {
		if _, err := almanacv1.NewTransactionsClient(c.Conn()).Commit(ctx, commit); err != nil {
			t.Fatal(err)
		}
	}
}

// The TypeScript and Python clients send such batches, which 0.3.0 accepted with the same memory.
func TestSmallNodeAcceptsLargeHTTPBatches(t *testing.T) {
	n, c, ctx := start(t, Options{})
	if _, err := c.Events.CreateTopic(ctx, "log", client.TopicOptions{}); err != nil {
		t.Fatal(err)
	}
	for _, test := range []struct{ events, payloadBytes, headers, status int }{
		{10_000, 800, 1, http.StatusOK},
		{10_000, 50, 40, http.StatusOK},
		{1_000_000, 0, 0, http.StatusTooManyRequests}, // It would take 200 MB to decode.
	} {
		event := &almanacv1.NewEvent{Payload: make([]byte, test.payloadBytes)}
		for i := range test.headers {
			event.Headers = append(event.Headers, &almanacv1.Header{Name: fmt.Sprint("h", i), Value: []byte("v")})
		}
		batch := &almanacv1.PublishRequest{Topic: "log", Events: slices.Repeat([]*almanacv1.NewEvent{event}, test.events)}
		body, _ := proto.Marshal(batch)
		url := "http://" + n.HTTPAddress() + almanacv1.Events_Publish_FullMethodName
		response, err := http.Post(url, "application/proto", bytes.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		text, _ := io.ReadAll(response.Body)
		response.Body.Close()
		if response.StatusCode != test.status {
			t.Errorf("%+v: got status %d: %.300s", test, response.StatusCode, text)
		}
	}
}
