package tracing

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"

	collectorpb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	"google.golang.org/protobuf/proto"
)

// exportSpans sends ten spans to a collector. It returns the number of requests and of dropped spans.
func exportSpans(t *testing.T, status int, partial *collectorpb.ExportTracePartialSuccess) (requests, dropped int) {
	t.Helper()
	collector := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		requests++
		body, _ := proto.Marshal(&collectorpb.ExportTraceServiceResponse{PartialSuccess: partial})
		w.Header().Set("Content-Type", "application/x-protobuf")
		w.WriteHeader(status)
		_, _ = w.Write(body)
	}))
	e, err := Start(Options{
		Endpoint: collector.URL, Dropped: func(n int) { dropped += n }, Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	for range 10 {
		_, span := e.Tracer().Start(t.Context(), "call")
		span.End()
	}
	if err := e.traces.ForceFlush(t.Context()); err != nil {
		t.Error(err)
	}
	e.Stop()
	collector.Close()
	return requests, dropped
}

func TestExporterCountsOnlyRejectedSpansAsDropped(t *testing.T) {
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000") // keeps the spans in one batch
	for _, x := range []struct{ status, rejected, want int }{
		{http.StatusOK, 0, 0}, {http.StatusOK, 3, 3}, {http.StatusOK, 99, 10}, {http.StatusOK, -1, 0},
		{http.StatusBadRequest, 3, 10},
	} {
		partial := &collectorpb.ExportTracePartialSuccess{RejectedSpans: int64(x.rejected), ErrorMessage: "a warning"}
		if _, dropped := exportSpans(t, x.status, partial); dropped != x.want {
			t.Errorf("%+v: %d spans count as dropped", x, dropped)
		}
	}
}

func TestExporterIgnoresQueueSizeVariable(t *testing.T) {
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")
	for _, size := range []string{"-1", "0", "1"} {
		t.Setenv("OTEL_BSP_MAX_QUEUE_SIZE", size)
		if requests, dropped := exportSpans(t, http.StatusOK, nil); requests != 1 || dropped != 0 {
			t.Errorf("queue size %s: %d requests, %d dropped spans", size, requests, dropped)
		}
	}
}
