package httpapi

import (
	"bufio"
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

const isJSON = "Content-Type: application/json"

// A streaming call sends each message as one line or as one server-sent event. If the stream fails,
// the last message carries the error.
func TestStreams(t *testing.T) {
	for accept, want := range map[string]struct{ starts, last string }{
		"application/x-ndjson": {`{"revision":"7"}` + "\n" + `{"revision":"7","kvs":[{"key":"YQ=="`,
			`{"error":"no quorum","reason":"unavailable","remedy":""}` + "\n"},
		"text/html, text/event-stream;q=1": {`data: {"revision":"7"}` +
			"\n\n" + `data: {"revision":"7","kvs":[{"key":"YQ=="`,
			"event: error\n" + `data: {"error":"no quorum","reason":"unavailable","remedy":""}` + "\n\n"},
	} {
		kv := &store{}
		s := newServer(kv, Options{Streams: 1})
		a := do(t, s, "POST", "/almanac.v1.KV/Scan", `{"keyspace":"o","keysOnly":true}`, isJSON, "Accept: "+accept)
		body := strings.ReplaceAll(a.body, `", "`, `","`)
		body = strings.ReplaceAll(strings.ReplaceAll(body, `": `, `":`), `, "`, `,"`) // protojson varies its spaces
		if a.StatusCode != 200 || !strings.Contains(accept, a.Header.Get("Content-Type")) ||
			!strings.HasPrefix(body, want.starts) || !strings.HasSuffix(body, want.last) {
			t.Errorf("%s: %d %v\n%s", accept, a.StatusCode, a.Header, a.body)
		}
		if asks := (&almanacv1.ScanRequest{Keyspace: "o", KeysOnly: true}); !proto.Equal(kv.last, asks) {
			t.Errorf("%s: it asks for %v, want %v", accept, kv.last, asks)
		}
	}
}

// Only a complete stream ends with the marker, and only if the client has requested it.
func TestStreamEndMarker(t *testing.T) {
	s := newServer(&store{}, Options{Streams: 1})
	const message, marker = `{"revision":"7"}` + "\n", `{"@end":true}` + "\n"
	for accept, want := range map[string]string{
		"application/x-ndjson":                  message,
		"application/x-ndjson; end-marker=true": message + marker,
		"text/event-stream;end-marker=true":     "data: " + message + "\nevent: end\ndata: " + marker + "\n",
	} {
		a := do(t, s, "POST", "/almanac.v1.KV/Scan", `{"keyspace":"empty"}`, isJSON, "Accept: "+accept)
		if a.body != want {
			t.Errorf("%s: the body is %q, want %q", accept, a.body, want)
		}
	}
	failed := do(t, s, "POST", "/almanac.v1.KV/Scan", "{}", isJSON, "Accept: application/x-ndjson; end-marker=true")
	if !strings.Contains(failed.body, "no quorum") || strings.Contains(failed.body, "@end") {
		t.Errorf("a failed stream has the body %q", failed.body)
	}
}

// An error before the first message sets the HTTP status, and a malformed request never reaches the
// service.
func TestStreamErrorBeforeFirstMessageSetsStatus(t *testing.T) {
	kv := &store{}
	s := newServer(kv, Options{Streams: 1})
	const lines = "Accept: application/x-ndjson"
	do(t, s, "POST", "/almanac.v1.KV/Scan", `{"limit":1}`, isJSON, lines).wants(t, 400, `"code":"invalid_argument"`)
	do(t, s, "GET", "/almanac.v1.KV/Scan", "", isJSON, lines).wants(t, 405, "use POST")
	do(t, s, "POST", "/almanac.v1.KV/Stream", "{}", isJSON, lines).wants(t, 404, "use gRPC")
	do(t, s, "POST", "/almanac.v1.KV/Scan", "{}", isJSON, "Accept: */*").
		wants(t, 404, "send the header Accept: application/x-ndjson")
	do(t, newServer(kv, Options{}), "POST", "/almanac.v1.KV/Scan", "{}", isJSON, lines).
		wants(t, 429, "0 streams are open")
	if kv.last != nil {
		t.Errorf("%v is let through", kv.last)
	}
}

// trickle sends a message, and a second one once the test has seen the first.
type trickle struct {
	almanacv1.UnimplementedKVServer
	seen chan struct{}
}

func (s *trickle) Scan(_ *almanacv1.ScanRequest, to grpc.ServerStreamingServer[almanacv1.ScanResponse]) error {
	if err := to.Send(&almanacv1.ScanResponse{Revision: 1}); err != nil {
		return err
	}
	select {
	case <-s.seen:
		return to.Send(&almanacv1.ScanResponse{Revision: 2})
	case <-to.Context().Done():
		return to.Context().Err()
	}
}

// Messages reach the client as they are produced, while the stream is still open.
func TestStreamsFlushEachMessage(t *testing.T) {
	s, kv := newServer(&store{}, Options{Streams: 1}), &trickle{seen: make(chan struct{})}
	almanacv1.RegisterKVServer(s, kv)
	server := httptest.NewServer(s)
	defer server.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, "POST", server.URL+"/almanac.v1.KV/Scan", strings.NewReader("{}"))
	if err != nil {
		t.Fatal(err)
	}
	r.Header = http.Header{"Content-Type": {"application/json"}, "Accept": {linesType}}
	a, err := server.Client().Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer a.Body.Close()
	lines := bufio.NewScanner(a.Body)
	if !lines.Scan() || !strings.Contains(lines.Text(), `"1"`) {
		t.Fatalf("first line %q, %v", lines.Text(), lines.Err())
	}
	close(kv.seen)
	if !lines.Scan() || !strings.Contains(lines.Text(), `"2"`) || lines.Scan() {
		t.Errorf("last line %q, %v", lines.Text(), lines.Err())
	}
}

// Polls count as streams, so that they cannot take the connections that their acks need.
func TestReceiveCountsAsStream(t *testing.T) {
	s := newServer(&store{}, Options{})
	almanacv1.RegisterEventsServer(s, almanacv1.UnimplementedEventsServer{})
	a := do(t, s, "POST", "/almanac.v1.Events/Receive", "{}", isJSON)
	if a.wants(t, 429, `"reason":"busy"`); a.Header.Get("Connection") != "close" {
		t.Error("the rejected poll keeps its connection")
	}
}

// idleWatches keeps each watch open until it receives from `end`.
type idleWatches struct {
	*store
	end chan struct{}
}

func (s idleWatches) Watch(*almanacv1.WatchRequest, grpc.ServerStreamingServer[almanacv1.WatchResponse]) error {
	<-s.end
	return nil
}

func TestWatchesLeaveSlotsForPollsAndScans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const lines = "Accept: " + linesType
		kv := idleWatches{&store{}, make(chan struct{})}
		defer close(kv.end)
		s := newServer(kv.store, Options{Streams: 4})
		almanacv1.RegisterKVServer(s, kv)
		almanacv1.RegisterEventsServer(s, almanacv1.UnimplementedEventsServer{})
		for range 4 {
			go do(t, s, "POST", "/almanac.v1.KV/Watch", "{}", isJSON, lines)
			synctest.Wait()
		}
		do(t, s, "GET", "/v1/topics/t/tail", "").wants(t, 429, "3 streams are open")
		do(t, s, "POST", "/almanac.v1.Events/Receive", "{}", isJSON).wants(t, 501, "Receive not implemented")
		do(t, s, "POST", "/almanac.v1.KV/Scan", `{"keyspace":"empty"}`, isJSON, lines).wants(t, 200, "revision")

		kv.end <- struct{}{}
		synctest.Wait()
		do(t, s, "GET", "/v1/topics/t/tail", "").wants(t, 501, "Replay not implemented")
	})
}

type idleAwaits struct {
	almanacv1.UnimplementedRecordsServer
	end chan struct{}
}

func (a idleAwaits) Await(context.Context, *almanacv1.RecordsAwaitRequest) (*almanacv1.RecordsAwaitResponse, error) {
	<-a.end
	return &almanacv1.RecordsAwaitResponse{}, nil
}

func TestPollsForResultsTakeNoSlotsOfWorkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		records := idleAwaits{end: make(chan struct{})}
		defer close(records.end)
		s := newServer(&store{}, Options{Streams: 1})
		almanacv1.RegisterRecordsServer(s, records)
		almanacv1.RegisterEventsServer(s, almanacv1.UnimplementedEventsServer{})
		go do(t, s, "POST", "/almanac.v1.Records/Await", "{}", isJSON)
		synctest.Wait()
		do(t, s, "POST", "/almanac.v1.Records/Await", "{}", isJSON).wants(t, 429, "results of jobs")
		do(t, s, "POST", "/almanac.v1.Events/Receive", "{}", isJSON).wants(t, 501, "Receive not implemented")
	})
}
