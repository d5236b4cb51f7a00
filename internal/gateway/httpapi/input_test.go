package httpapi

import (
	"io"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestTimeParametersRejectSeconds(t *testing.T) {
	s, f := eventsServer(Options{Streams: 1})
	do(t, s, "POST", "/v1/topics/t/events?at=1796000000", "").wants(t, 400, "must be in milliseconds")
	do(t, s, "GET", "/v1/topics/t/tail?from_ms=1796000000", "").wants(t, 400, "must be in milliseconds")
	if f.published != nil || f.asked != nil {
		t.Errorf("the service got %v and %v", f.published, f.asked)
	}
}

func TestPublishAcceptsUnescapedOffset(t *testing.T) {
	s, f := eventsServer(Options{})
	do(t, s, "POST", "/v1/topics/t/events?at=2026-11-29T09:00:00+01:00", "").wants(t, 200, "published")
	if due := f.published.GetDueMs(); due != 1_795_939_200_000 {
		t.Errorf("due at %d", due)
	}
}

func TestTimeParametersRejectAmbiguousTimes(t *testing.T) {
	s, f := eventsServer(Options{Streams: 1})
	for value, want := range map[string]string{
		"202803150800": "looks like a calendar date", "20280315": "looks like a calendar date",
		"2028-03-15T08:00:00": "no UTC offset", "tomorrow+9:00+UTC": "use a full date",
		"Wed+Mar+15+08:00:00+2028": "no UTC offset", "2028-03-15+08:00+IST": "several meanings",
	} {
		do(t, s, "POST", "/v1/topics/t/events?at="+value, "").wants(t, 400, want)
		do(t, s, "GET", "/v1/topics/t/tail?from_ms="+value, "").wants(t, 400, want)
	}
	if f.published != nil || f.asked != nil {
		t.Errorf("the service got %v and %v", f.published, f.asked)
	}
}

func TestParametersAcceptTheFormatsOfFlags(t *testing.T) {
	s, f := eventsServer(Options{})
	for _, at := range []string{
		"2026-11-29 09:00:00+01:00", "2026-11-29 09:00:00 +0100 CET", "2026-11-29T09:00+01:00[Europe/Berlin]",
		"Sun Nov 29 2026 09:00:00 GMT+0100 (Central European Standard Time)", "Sun Nov 29 08:00:00 GMT 2026",
		"20261129T090000+0100", "2026-11-29 07:59:59.999001+00:00",
	} {
		for _, encoded := range []string{url.QueryEscape(at), strings.ReplaceAll(at, " ", "%20")} {
			do(t, s, "POST", "/v1/topics/t/events?at="+encoded, "").wants(t, 200, "published")
			if due := f.published.GetDueMs(); due != 1_795_939_200_000 {
				t.Errorf("%s is due at %d", encoded, due)
			}
		}
	}
	for _, delay := range []string{"PT36H", "P1DT12H", "1d12h", "1.5d", "36+hours", "35h59m59.9991s"} {
		do(t, s, "POST", "/v1/topics/t/events?in="+delay, "").wants(t, 200, "published")
		if ms := f.published.GetDelayMs(); ms != 36*3_600_000 {
			t.Errorf("%s is a delay of %d ms", delay, ms)
		}
	}
	do(t, s, "GET", "/v1/kv/default/k?consistency=bounded=PT5S", "").wants(t, 404, "")
	// The request is valid, and fails only because this server allows no streams.
	do(t, s, "GET", "/v1/topics/t/groups/g/events?wait=PT5S", "").wants(t, 429, "streams are open")
}

func TestConnectRejectsByteOrderMark(t *testing.T) {
	do(t, newServer(&store{}, Options{}), "POST", "/almanac.v1.KV/Get", "\ufeff"+`{"key":"YQ=="}`, isJSON).
		wants(t, 400, "without a byte order mark")
}

// quietTopic sends two heartbeats and an event.
type quietTopic struct {
	almanacv1.UnimplementedEventsServer
	payload string
}

func (q quietTopic) Replay(
	_ *almanacv1.EventsReplayRequest, to grpc.ServerStreamingServer[almanacv1.EventsReplayResponse],
) error {
	for _, events := range [][]*almanacv1.StoredEvent{nil, nil, {{Payload: []byte(q.payload)}}} {
		if err := to.Send(&almanacv1.EventsReplayResponse{Events: events}); err != nil {
			return err
		}
	}
	return nil
}

func TestStreamsPassThroughProxies(t *testing.T) {
	s := newServer(&store{}, Options{Streams: 1})
	almanacv1.RegisterEventsServer(s, quietTopic{})
	direct := do(t, s, "GET", "/v1/topics/t/tail", "")
	for _, a := range []answer{direct, do(t, s, "POST", "/almanac.v1.KV/Scan", "{}", isJSON, "Accept: "+eventsType)} {
		if a.Header.Get("X-Accel-Buffering") != "no" || a.body[0] == ' ' {
			t.Errorf("headers %v, body %q", a.Header, a.body)
		}
	}
	r, w := httptest.NewRequest("GET", "/v1/topics/t/tail", nil), httptest.NewRecorder()
	r.ProtoMinor = 0 // as nginx sends it
	s.ServeHTTP(w, r)
	if got := w.Body.String(); got != " "+direct.body {
		t.Errorf("an idle stream sends no keepalive to a proxy: %q", got)
	}
}

func TestOversizedBodiesNameTheirOwnLimit(t *testing.T) {
	s, _ := eventsServer(Options{RequestBytes: 2 * chunkBytes, PayloadBytes: 1000})
	for _, x := range []struct {
		method, path string
		size         int64
		status       int
		want         string
	}{
		{"PUT", "/v1/kv/default/k", 2 * chunkBytes, 204, ""},
		{"PUT", "/v1/kv/default/k", 2*chunkBytes + 1, 413, "value is above the limit of 131072"},
		{"PUT", "/v1/kv/default/k", maxBody + 1, 413, "value is above the limit of 131072"},
		{"POST", "/v1/topics/t/events", 1000, 200, ""},
		{"POST", "/v1/topics/t/events", 5 * chunkBytes, 413, "payload is above the limit of 1000"},
		{"POST", "/v1/topics/t/events", maxBody + 1, 413, "payload is above the limit of 1000"},
		{"POST", "/almanac.v1.KV/Put", maxBody + 1, 429, "request is above the limit of 131072"},
	} {
		for _, declared := range []int64{x.size, -1} {
			body := &io.LimitedReader{R: zeros{}, N: x.size}
			r, w := httptest.NewRequest(x.method, x.path, body), httptest.NewRecorder()
			r.ContentLength = declared
			r.Header.Set("Content-Type", "application/json")
			s.ServeHTTP(w, r)
			answer{w.Result(), w.Body.String()}.wants(t, x.status, x.want)
			if body.N > 0 && x.size <= maxBody {
				t.Errorf("%s responded with %d of %d bytes unread", x.path, body.N, x.size)
			}
		}
	}
}

// controlKeys lists a key and a value with control characters.
type controlKeys struct{ store }

func (*controlKeys) Scan(_ *almanacv1.ScanRequest, to grpc.ServerStreamingServer[almanacv1.ScanResponse]) error {
	kv := &almanacv1.KeyValue{Key: []byte("\u009b"), Value: []byte("\u202e")}
	return to.Send(&almanacv1.ScanResponse{Kvs: []*almanacv1.KeyValue{kv}})
}

func TestJSONResponsesEscapeControlCharacters(t *testing.T) {
	const controls = "\u009b\u202e"
	s := newServer(&store{}, Options{Streams: 1})
	almanacv1.RegisterKVServer(s, &controlKeys{store{values: map[string]string{"k": controls}}})
	almanacv1.RegisterEventsServer(s, quietTopic{payload: controls})
	for _, a := range []answer{
		do(t, s, "GET", "/v1/kv/default/", ""), do(t, s, "GET", "/v1/kv/default/?limit=1", ""),
		do(t, s, "GET", "/v1/topics/t/tail", ""), do(t, s, "POST", "/%C2%9B%E2%80%AE", ""),
	} {
		if strings.ContainsAny(a.body, controls) || !strings.Contains(a.body, `\u202e`) {
			t.Errorf("%q", a.body)
		}
	}
	do(t, s, "GET", "/v1/kv/default/k", "").wants(t, 200, controls) // A raw value is not JSON.
}
