package node

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/otel/trace"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/collector"
	"github.com/almanacdb/almanac/internal/test/poll"
)

const (
	exampleTrace  = "4bf92f3577b34da6a3ce929d0e0e4736"
	exampleParent = "00-" + exampleTrace + "-00f067aa0ba902b7-01"
)

// tracedRig is a node with the topic t, and a context that the node samples.
type tracedRig struct {
	*testing.T
	node    *Node
	client  *client.Client
	events  almanacv1.EventsClient
	sampled context.Context
	log     lockedBuffer
}

type lockedBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

func newTracedRig(t *testing.T, endpoint string, adjust func(*Options)) *tracedRig {
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
	r, o := &tracedRig{T: t}, testOptions(t.TempDir())
	o.OTLPEndpoint, o.Logger = endpoint, slog.New(slog.NewTextHandler(&r.log, nil))
	adjust(&o)
	r.node = start(t, o)
	r.client = connect(t, r.node)
	r.events = almanacv1.NewEventsClient(r.client.Conn())
	r.sampled = trace.ContextWithSpanContext(poll.Context(t, 20*time.Second), spans.Parse(exampleParent))
	poll.Until(t, 20*time.Second, "the topic", func(ctx context.Context) error {
		_, err := r.events.CreateTopic(ctx,
			&almanacv1.CreateTopicRequest{Name: "t", Partitions: 1, MaxEventBytes: 5000, IfNotExists: true})
		return err
	})
	return r
}

func (r *tracedRig) must(_ any, err error) {
	r.Helper()
	if err != nil {
		r.Fatal(err)
	}
}

func (r *tracedRig) publish(ctx context.Context, m *almanacv1.PublishRequest) []*almanacv1.Published {
	r.Helper()
	m.Topic = "t"
	response, err := r.events.Publish(ctx, m)
	r.must(nil, err)
	for _, p := range response.Results {
		if p.Error != nil {
			r.Fatal(p.Error)
		}
	}
	return response.Results
}

func (r *tracedRig) metrics() string {
	w := httptest.NewRecorder()
	r.node.admin.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	return w.Body.String()
}

func TestDeliveryLinksToThePublisher(t *testing.T) {
	otlp := collector.Start(t)
	r := newTracedRig(t, otlp.URL+"/v1/traces/", func(*Options) {})
	const ownTrace = "11111111111111111111111111111111"
	many := make([]*almanacv1.Header, timeline.MaxHeaders)
	for i := range many {
		many[i] = &almanacv1.Header{Name: fmt.Sprint(i)}
	}
	r.publish(r.sampled, &almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{
		{MessageId: "secret-plain"},
		{MessageId: "secret-own", Headers: []*almanacv1.Header{
			{Name: "Traceparent", Value: []byte("00-" + ownTrace + "-1111111111111111-01")},
		}},
		{MessageId: "secret-large", Payload: make([]byte, 4980)},
		{MessageId: "secret-many", Headers: many},
	}})
	r.publish(t.Context(), &almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{{MessageId: "secret-unsampled"}}})
	r.must(r.client.Update(r.sampled, func(tx *client.Tx) error {
		tx.Publish("t", client.NewEvent{MessageID: "secret-txn"})
		return nil
	}))
	sub, err := r.client.Events.Subscribe(t.Context(), client.SubscribeOptions{Topic: "t", Group: "g"})
	r.must(nil, err)
	defer sub.Close(t.Context())
	want := map[string]string{"secret-plain": exampleTrace, "secret-own": ownTrace, "secret-txn": exampleTrace}
	for range 6 {
		e, err := sub.Next(poll.Context(t, 10*time.Second))
		r.must(nil, err)
		if s := e.SpanContext(); s.IsValid() != (want[e.MessageID] != "") || s.IsValid() && s.TraceID().String() != want[e.MessageID] {
			t.Errorf("%s has the trace %v", e.MessageID, s.TraceID())
		}
	}
	isDelivery := func(s collector.Span) bool { return s.Name == "deliver" }
	poll.True(t, "three deliveries", func() bool { return len(otlp.Spans(isDelivery)) == len(want) })
	for _, s := range otlp.Spans(isDelivery) {
		if a := s.Attributes; s.Parent != "" || len(s.Links) != 1 || s.Links[0] != exampleTrace && s.Links[0] != ownTrace ||
			s.Trace == s.Links[0] || a["almanac.topic"]+a["almanac.group"]+a["almanac.attempt"] != "tg1" {
			t.Errorf("got %+v", s)
		}
	}
	if otlp.Received("/v1/traces", "secret") {
		t.Error("a span contains a message ID")
	}
}

func TestPublisherKeepsTheTraceOfEachEvent(t *testing.T) {
	r := newTracedRig(t, collector.Start(t).URL, func(o *Options) { o.TraceSample = 1 })
	unsampled := trace.ContextWithSpanContext(t.Context(), spans.Parse(exampleParent).WithTraceFlags(0))
	p := r.client.Events.Publisher("t", client.PublisherOptions{InFlight: 1})
	r.must(nil, p.Publish(r.sampled, client.NewEvent{}, nil))
	r.must(nil, p.Publish(unsampled, client.NewEvent{}, nil))
	r.must(nil, p.Flush(r.sampled))
	sub, err := r.client.Events.Subscribe(t.Context(), client.SubscribeOptions{Topic: "t", Group: "g"})
	r.must(nil, err)
	defer sub.Close(t.Context())
	for _, want := range []string{exampleTrace, trace.TraceID{}.String()} {
		e, err := sub.Next(r.sampled)
		r.must(nil, err)
		if got := e.SpanContext().TraceID().String(); got != want {
			t.Errorf("got the trace %s, want %s", got, want)
		}
	}
}

func TestSamplingDoesNotUseUpATopicsLimits(t *testing.T) {
	r := newTracedRig(t, collector.Start(t).URL, func(*Options) {})
	for _, topic := range []*almanacv1.CreateTopicRequest{
		{Name: "quota", Partitions: 1, QuotaBytes: 2000}, {Name: "rate", Partitions: 1, RateBytes: 400},
	} {
		r.must(r.events.CreateTopic(t.Context(), topic))
		r.must(r.client.Events.Publish(r.sampled, topic.Name, slices.Repeat([]client.NewEvent{{Payload: []byte("x")}}, 30)...))
	}
	r.publish(r.sampled, &almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{{MessageId: "m", DelayMs: 1e6}}})
	r.must(r.client.Events.Reschedule(t.Context(), "t", client.EventRef{MessageID: "m"},
		client.NewEvent{Delay: time.Hour, Payload: make([]byte, 4990)}))
}

// The header must not move the boundaries by which a range deduplicates the parts of a large batch.
func TestRetriedPublishIsDeduplicatedIfOnlyOneAttemptIsSampled(t *testing.T) {
	r := newTracedRig(t, collector.Start(t).URL, func(*Options) {})
	now := memberOf(r.node).store.Timestamps().NewRequest()
	m := &almanacv1.PublishRequest{RequestId: &almanacv1.RequestId{ClientId: 7, Number: now.Number}}
	for range 3000 {
		m.Events = append(m.Events, &almanacv1.NewEvent{Payload: make([]byte, 400)})
	}
	first, second := r.publish(r.sampled, m), r.publish(t.Context(), m)
	for i := range first {
		if a, b := first[i].Position.Sequence, second[i].Position.Sequence; a != b {
			t.Fatalf("event %d has the sequence %d, and %d after the retry", i, a, b)
		}
	}
}

func TestPushCarriesTheTraceOfItsDelivery(t *testing.T) {
	otlp, received := collector.Start(t), make(chan string, 10)
	target := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		received <- r.Header.Get("traceparent")
	}))
	defer target.Close()
	r := newTracedRig(t, otlp.URL, func(*Options) {})
	r.publish(r.sampled, &almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{{}}})
	r.must(almanacv1.NewGroupsClient(r.client.Conn()).Create(t.Context(),
		&almanacv1.GroupsCreateRequest{Topic: "t", Group: "g", Push: &almanacv1.PushSettings{Url: &target.URL}}))
	s := otlp.Await("the delivery", func(s collector.Span) bool { return s.Name == "deliver" })
	if got := <-received; !strings.Contains(got, s.Trace+"-"+s.ID) || s.Links[0] != exampleTrace {
		t.Errorf("the request has the traceparent %q, and the span is %+v", got, s)
	}
}

// If a request or the shutdown waited for an export, this test would hang until its timeout.
func TestUnresponsiveCollectorDelaysNothing(t *testing.T) {
	t.Setenv("OTEL_BSP_EXPORT_TIMEOUT", "3600000")
	t.Setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600000")
	mute, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer mute.Close()
	r := newTracedRig(t, "http://"+mute.Addr().String(), func(o *Options) { o.TraceSample, o.OTLPMetrics = 1, true })
	for range 2000 {
		r.must(r.client.KV.Get(r.sampled, []byte("k")))
	}
	if strings.Contains(r.metrics(), "almanac_trace_spans_dropped_total 0\n") {
		t.Error("no span was counted as dropped")
	}
	stop(r.node)
}

func TestExportFailuresAreLoggedOnce(t *testing.T) {
	refusing := httptest.NewServer(http.NotFoundHandler())
	defer refusing.Close()
	r := newTracedRig(t, refusing.URL, func(*Options) {})
	for _, dropped := range []string{"2", "4"} {
		r.must(r.client.KV.Get(r.sampled, []byte("k")))
		poll.True(t, "the failure", func() bool {
			_, count, _ := strings.Cut(r.metrics(), "\nalmanac_trace_spans_dropped_total ")
			return count >= dropped
		})
	}
	if n := strings.Count(r.log.String(), "cannot export"); n != 1 {
		t.Errorf("the log has %d failures", n)
	}
}

func TestMetricsAreExportedByOTLP(t *testing.T) {
	otlp := collector.Start(t)
	r := newTracedRig(t, otlp.URL, func(o *Options) { o.OTLPMetrics = true })
	put(t, r.client, "k", "v")
	for _, name := range []string{"almanac_log_sync_seconds", "almanac_commit_seconds", "almanac_timestamp_wait_seconds"} {
		if page := r.metrics(); !strings.Contains(page, name+"_sum ") || strings.Contains(page, name+"_sum 0\n") {
			t.Errorf("%s has measured nothing", name)
		}
	}
	stop(r.node) // exports once more
	if !otlp.Received("/v1/metrics", "almanac_commit_seconds") {
		t.Error("the collector has no metrics")
	}
}

func TestSlowRequestsAreLoggedWithoutACollector(t *testing.T) {
	began := time.Now()
	r := newTracedRig(t, "", func(o *Options) { o.SlowRequest, o.HTTPAPI = time.Nanosecond, true })
	wait := int64(1)
	r.must(r.events.Receive(t.Context(), &almanacv1.ReceiveRequest{Topic: "t", Group: "g", WaitMs: &wait}))
	tail, err := http.Get("http://" + r.node.HTTPAddress() + "/v1/topics/t/tail")
	r.must(nil, err)
	r.must(nil, tail.Body.Close())
	poll.True(t, "the end of the tail", func() bool { return strings.Contains(r.metrics(), `method="Replay"`) })
	poll.True(t, "a line with the trace", func() bool {
		r.must(r.client.KV.Get(r.sampled, []byte("secret")))
		log := r.log.String()
		return strings.Contains(log, "method=almanac.v1.KV/Get duration=") &&
			strings.Contains(log, "status=OK trace_id="+exampleTrace)
	})
	poll.True(t, "a count of omitted lines", func() bool {
		for range 20 {
			r.must(r.client.KV.Get(t.Context(), []byte("secret")))
		}
		return strings.Contains(r.log.String(), "omitted=")
	})
	log := r.log.String()
	if n := strings.Count(log, "slow request"); n > 10*int(1+time.Since(began).Seconds()) ||
		strings.Contains(log, "secret") || strings.Contains(log, "Receive") || strings.Contains(log, "Replay") {
		t.Errorf("the log is:\n%s", log)
	}
}

func TestInvalidTracingOptionsAreRejected(t *testing.T) {
	for want, adjust := range map[string]func(*Options){
		"with a host":    func(o *Options) { o.OTLPEndpoint = "http://" },
		"http or https":  func(o *Options) { o.OTLPEndpoint = "localhost:4318" },
		"valid port":     func(o *Options) { o.OTLPEndpoint = "http://localhost:99999" },
		"credentials":    func(o *Options) { o.OTLPEndpoint = "http://user:secret@localhost" },
		"--trace-sample": func(o *Options) { o.TraceSample = 1.5 },
		"--otlp-metrics": func(o *Options) { o.OTLPMetrics = true },
		"--slow-request": func(o *Options) { o.SlowRequest = -1 },
	} {
		o := testOptions("unused")
		adjust(&o)
		if err := o.Validate(); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func TestHarmfulOpenTelemetryVariablesAreRejected(t *testing.T) {
	for name, value := range map[string]string{
		"OTEL_EXPORTER_OTLP_HEADERS":     "Authorization: Bearer secret",
		"OTEL_BSP_SCHEDULE_DELAY":        "0",
		"OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "-1",
		"OTEL_METRIC_EXPORT_INTERVAL":    "9999999999999",
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv(name, value)
			o := testOptions("unused")
			o.OTLPEndpoint = "http://localhost:4318"
			if err := o.Validate(); err == nil || !strings.Contains(err.Error(), name) || strings.Contains(err.Error(), "secret") {
				t.Errorf("got %v", err)
			}
		})
	}
}
