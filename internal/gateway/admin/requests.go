package admin

import (
	"context"
	"strings"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// ServerOptions returns gRPC interceptors that count and time client calls. The interceptors run
// only for registered methods, so a client cannot create new metric labels by inventing method
// names.
func (s *Server) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ChainUnaryInterceptor(s.Unary),
		grpc.ChainStreamInterceptor(s.Stream),
	}
}

// Unary is the interceptor that counts, times and traces a unary call. ServerOptions already
// installs it. A service that registers its unary methods as streams must call Unary directly.
func (s *Server) Unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (any, error) {
	c := call{begun: time.Now(), streams: req == nil}
	c.service, c.method = split(info.FullMethod)
	if t := s.tracing.Load(); t != nil && !c.streams {
		c.traceparent = traceparentOf(ctx)
		if c.span = t.startSpan(ctx, &c, req); c.span != nil {
			ctx = trace.ContextWithSpan(ctx, c.span)
		}
	}
	s.metrics.inFlight.Inc()
	defer s.metrics.inFlight.Dec()
	resp, err := handle(ctx, req)
	if c.span != nil {
		s.endSpan(ctx, c.span, status.Code(err), reasonOf(err))
	}
	s.record(ctx, &c, status.Code(err))
	if err == nil {
		s.countUnaryEvents(req, resp)
	}
	if p, ok := req.(*almanacv1.PublishRequest); ok {
		published, _ := resp.(*almanacv1.PublishResponse)
		if err != nil {
			published = nil
		}
		s.metrics.publish(len(p.GetEvents()), published)
	}
	if c, ok := resp.(*almanacv1.EventsCancelResponse); ok && err == nil {
		for _, r := range c.GetResults() {
			s.metrics.add(eventsCancelled, 1, cancelLabel(r.GetAnswer()))
		}
	}
	return resp, err
}

// cancelLabel returns the metric label value for the result of cancelling an event.
func cancelLabel(a almanacv1.EventAnswer) string {
	return strings.ToLower(strings.TrimPrefix(a.String(), "EVENT_ANSWER_"))
}

// Stream is the interceptor that counts streams. ServerOptions already installs it.
func (s *Server) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	if !info.IsClientStream && !info.IsServerStream {
		return handle(srv, ss) // a unary method that is registered as a stream; s.Unary counts its calls
	}
	service, method := split(info.FullMethod)
	open := s.metrics.gauges[streamsOpen].WithLabelValues(service, method)
	open.Inc()
	defer open.Dec()
	switch info.FullMethod {
	case almanacv1.KV_Stream_FullMethodName, almanacv1.Events_Subscribe_FullMethodName:
		counted := &countedStream{ServerStream: ss, server: s, service: service}
		defer counted.abandon()
		ss = counted
	}
	err := handle(srv, ss)
	s.metrics.counters[streamsEnded].WithLabelValues(service, method, codeName(status.Code(err))).Inc()
	return err
}

// split splits a full gRPC method name, which has the form "/service/method".
func split(full string) (service, method string) {
	service, method, _ = strings.Cut(strings.TrimPrefix(full, "/"), "/")
	return service, method
}

// codeName returns the name of a status code. Codes that gRPC does not define count as Unknown.
func codeName(c codes.Code) string {
	if c > codes.Unauthenticated {
		c = codes.Unknown
	}
	return c.String()
}

// record adds a call that has ended to the metrics and, if it was slow, to the log.
func (s *Server) record(ctx context.Context, c *call, code codes.Code) {
	took := time.Since(c.begun)
	s.metrics.duration.WithLabelValues(c.service, c.method, codeName(code)).Observe(took.Seconds())
	if code == codes.OK && wroteKeys(c.service, c.method) {
		s.metrics.written.Inc()
	}
	if s.opts.SlowRequest > 0 && took > s.opts.SlowRequest && !c.streams {
		s.logSlow(ctx, c, code, took)
	}
}

// wroteKeys reports whether a method writes keys, in Almanac's API or in etcd's.
func wroteKeys(service, method string) bool {
	switch method {
	case "Put", "Delete", "DeleteRange", "Txn":
		return strings.HasSuffix(service, ".KV")
	}
	return false
}

// publish counts the result of each event in a publish call. If resp is nil, all events count as
// failed.
func (m *metrics) publish(events int, resp *almanacv1.PublishResponse) {
	accepted, duplicate := 0, 0
	for _, e := range resp.GetResults() {
		switch {
		case e.GetError() != nil:
		case e.GetDuplicate():
			duplicate++
		default:
			accepted++
		}
	}
	m.countPublished(accepted, duplicate, events-accepted-duplicate)
}

func (m *metrics) countPublished(accepted, duplicate, failed int) {
	m.add(eventsPublished, accepted, "accepted")
	m.add(eventsPublished, duplicate, "duplicate")
	m.add(eventsPublished, failed, "failed")
}
