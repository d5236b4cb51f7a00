// Package collector is an OTLP receiver for tests.
package collector

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	coltracepb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/test/poll"
)

// Span is an exported span, with its IDs in hexadecimal.
type Span struct {
	Name, Trace, ID, Parent string
	Links                   []string          // trace IDs
	Attributes              map[string]string // including those of the resource
}

// Collector keeps everything that it receives.
type Collector struct {
	URL string
	t   testing.TB

	mu     sync.Mutex
	bodies map[string][]byte // by path
	spans  []Span
}

// Start starts a collector that stops with the test.
func Start(t testing.TB) *Collector {
	c := &Collector{t: t, bodies: make(map[string][]byte)}
	server := httptest.NewServer(http.HandlerFunc(c.receive))
	t.Cleanup(server.Close)
	c.URL = server.URL
	return c
}

func (c *Collector) receive(_ http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return // the test has killed the node
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.bodies[r.URL.Path] = append(c.bodies[r.URL.Path], body...); r.URL.Path != "/v1/traces" {
		return
	}
	var m coltracepb.ExportTraceServiceRequest
	if err := proto.Unmarshal(body, &m); err != nil {
		c.t.Errorf("cannot decode an export: %v", err)
	}
	for _, node := range m.ResourceSpans {
		for _, scope := range node.ScopeSpans {
			for _, s := range scope.Spans {
				span := Span{
					Name: s.Name, Trace: hex.EncodeToString(s.TraceId), ID: hex.EncodeToString(s.SpanId),
					Parent:     hex.EncodeToString(s.ParentSpanId),
					Attributes: attributes(slices.Concat(node.Resource.Attributes, s.Attributes)),
				}
				for _, link := range s.Links {
					span.Links = append(span.Links, hex.EncodeToString(link.TraceId))
				}
				c.spans = append(c.spans, span)
			}
		}
	}
}

func attributes(list []*commonpb.KeyValue) map[string]string {
	all := make(map[string]string)
	for _, a := range list {
		all[a.Key] = a.Value.GetStringValue()
		if n, ok := a.Value.Value.(*commonpb.AnyValue_IntValue); ok {
			all[a.Key] = strconv.FormatInt(n.IntValue, 10)
		}
	}
	return all
}

// Received reports whether any request to a path contained the text.
func (c *Collector) Received(path, text string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return bytes.Contains(c.bodies[path], []byte(text))
}

// Spans returns the spans so far for which the function returns true.
func (c *Collector) Spans(matches func(Span) bool) []Span {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.spans), func(s Span) bool { return !matches(s) })
}

// Await waits for a span for which the function returns true.
func (c *Collector) Await(what string, matches func(Span) bool) (found Span) {
	c.t.Helper()
	poll.Until(c.t, 10*time.Second, what, func(context.Context) error {
		list := c.Spans(matches)
		if len(list) == 0 {
			return fmt.Errorf("none of these spans matches: %v", c.Spans(func(Span) bool { return true }))
		}
		found = list[0]
		return nil
	})
	return found
}

// Child waits for a child of a span with the given name. `attributes` lists names and values.
func (c *Collector) Child(parent Span, name string, attributes ...string) Span {
	c.t.Helper()
	return c.Await(fmt.Sprintf("a span %q with %q below %+v", name, attributes, parent), func(s Span) bool {
		for pair := range slices.Chunk(attributes, 2) {
			if s.Attributes[pair[0]] != pair[1] {
				return false
			}
		}
		return s.Name == name && s.Trace == parent.Trace && s.Parent == parent.ID
	})
}
