//go:build e2e

package e2e

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/test/collector"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// applicationSpan returns a context with a new sampled span, that span, and its traceparent.
func applicationSpan(t *testing.T) (context.Context, collector.Span, string) {
	config := trace.SpanContextConfig{TraceFlags: trace.FlagsSampled}
	_, _ = rand.Read(config.TraceID[:])
	_, _ = rand.Read(config.SpanID[:])
	s := trace.NewSpanContext(config)
	return trace.ContextWithSpanContext(poll.Context(t, 20*time.Second), s),
		collector.Span{Trace: s.TraceID().String(), ID: s.SpanID().String()}, spans.Format(s)
}

// The test is not parallel, because it sets a variable for its nodes.
func TestTracesConnectClientGatewayAndLeader(t *testing.T) {
	tier.Long(t)
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "20")
	otlp := collector.Start(t)
	c := layOut(t, 3, "--otlp-endpoint", otlp.URL, "--trace-sample", "0")
	c.Form()
	for _, args := range [][]string{{"cluster", "set", "balance", "off"}, {"cluster", "split", "secret-m"}} {
		if a := c.cli(args...); a.code != 0 {
			t.Fatalf("%+v", a)
		}
	}
	leader := c.Leader(base.DefaultRange)
	gateway := c.Nodes[slices.IndexFunc(c.Nodes, func(n *localcluster.Node) bool { return n != leader })]
	conn := c.NewClient(client.Options{Endpoints: []string{gateway.Address}}).Conn()
	key, value, first := []byte("secret-key"), []byte("secret-value"), fmt.Sprint(uint64(base.DefaultRange))
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	reachesLeader := func(application collector.Span, method string) {
		t.Helper()
		call := otlp.Child(application, method, "rpc.response.status_code", "OK", "almanac.keyspace", "default")
		attempt := otlp.Child(call, "attempt", "almanac.range", first, "error.type", "")
		peer := otlp.Child(attempt, "peer Propose", "almanac.node", attempt.Attributes["almanac.target_node"])
		if peer.Attributes["service.instance.id"] == call.Attributes["service.instance.id"] {
			t.Errorf("%v and %v are from the same instance", call, peer)
		}
	}
	put := &almanacv1.PutRequest{Key: key, Value: value}

	ctx, application, _ := applicationSpan(t)
	must(almanacv1.NewKVClient(conn).Put(ctx, put))
	reachesLeader(application, "almanac.v1.KV/Put")

	_, application, traceparent := applicationSpan(t)
	stream, err := almanacv1.NewKVClient(conn).Stream(t.Context())
	must(nil, err)
	must(nil, stream.Send(&almanacv1.StreamRequest{Calls: []*almanacv1.StreamCall{
		{Id: 1, Traceparent: "malformed", Request: &almanacv1.StreamCall_Put{Put: put}},
		{Id: 2, Traceparent: traceparent, Request: &almanacv1.StreamCall_Put{Put: put}},
	}}))
	reachesLeader(application, "almanac.v1.KV/Put")

	for _, x := range [][4]string{
		{"PUT", gateway.HTTP + "/v1/kv/default/secret-key", "secret-value", "almanac.v1.KV/Put"},
		{"POST", gateway.Address + "/v3/kv/put", `{"key":"YQ=="}`, "etcdserverpb.KV/Put"},
	} {
		ctx, application, traceparent = applicationSpan(t)
		request, _ := http.NewRequestWithContext(ctx, x[0], "http://"+x[1], strings.NewReader(x[2]))
		request.Header.Set("traceparent", traceparent)
		response, err := http.DefaultClient.Do(request)
		must(nil, err)
		_ = response.Body.Close()
		reachesLeader(application, x[3])
	}

	ctx, application, traceparent = applicationSpan(t)
	ctx = metadata.AppendToOutgoingContext(ctx, "traceparent", traceparent)
	etcd := proctest.NewEtcdClient(t, gateway.Address)
	must(etcd.Put(ctx, string(key), string(value)))
	reachesLeader(application, "etcdserverpb.KV/Put")
	must(etcd.Get(ctx, string(key)))
	otlp.Child(otlp.Child(otlp.Child(application, "etcdserverpb.KV/Range"), "attempt"), "peer ReadIndex")

	ctx, application, _ = applicationSpan(t)
	must(c.Client.Update(ctx, func(tx *client.Tx) error {
		tx.Put(key, value)
		tx.Put([]byte("secret-z"), value)
		return nil
	}))
	commit := otlp.Child(application, "almanac.v1.Transactions/Commit")
	otlp.Child(commit, "attempt", "almanac.range", first)
	otlp.Await("an attempt at the second range", func(s collector.Span) bool {
		return s.Parent == commit.ID && s.Attributes["almanac.range"] > first
	})

	ctx, application, _ = applicationSpan(t)
	_, err = almanacv1.NewKVClient(conn).Put(ctx, &almanacv1.PutRequest{Keyspace: "missing", Key: key})
	otlp.Child(application, "almanac.v1.KV/Put", "error.type", "not_found")
	if otlp.Received("/v1/traces", status.Convert(err).Message()) {
		t.Errorf("a span contains the text of the error %v", err)
	}

	c.Kill(leader, "it leads the range")
	ctx, application, _ = applicationSpan(t)
	must(almanacv1.NewKVClient(conn).Put(ctx, put))
	call := otlp.Child(application, "almanac.v1.KV/Put")
	otlp.Child(call, "attempt", "almanac.range", first, "error.type", "")
	if failed := otlp.Child(call, "attempt", "almanac.attempt", "1"); failed.Attributes["error.type"] == "" {
		t.Errorf("the first attempt did not fail: %v", failed)
	}

	if otlp.Received("/v1/traces", "secret") {
		t.Error("a span contains a key or a value")
	}
	if roots := otlp.Spans(func(s collector.Span) bool { return s.Parent == "" }); len(roots) > 0 {
		t.Errorf("requests without a sampled parent were traced: %v", roots)
	}
}

// programIn returns the program that a variable names, and skips the test if it is not set.
func programIn(t *testing.T, variable string) string {
	tier.NeedProcesses(t)
	return tier.Program(t, variable, "the steps `alerts` and `jaeger` of .ci/run provide their programs")
}

// startServer runs a program with a configuration file until the test ends.
func startServer(t *testing.T, program, configFlag, config string, args ...string) {
	cmd := exec.Command(program, append(args, configFlag+"=config.yaml")...)
	cmd.Dir, cmd.Stderr = t.TempDir(), t.Output()
	if err := os.WriteFile(filepath.Join(cmd.Dir, "config.yaml"), []byte(config), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
}

// awaitPage waits until a page contains a text, and returns the page.
func awaitPage(t *testing.T, limit time.Duration, url, text string) (page string) {
	t.Helper()
	poll.Until(t, limit, text+" at "+url, func(ctx context.Context) error {
		request, _ := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		if page = string(body); !strings.Contains(page, text) {
			return fmt.Errorf("the page is %s", page)
		}
		return nil
	})
	return page
}

func freeAddresses(t *testing.T, n int) (list []string) {
	ports, err := localcluster.FreePorts(n)
	if err != nil {
		t.Fatal(err)
	}
	for _, port := range ports {
		list = append(list, fmt.Sprintf("127.0.0.1:%d", port))
	}
	return list
}

func TestJaegerShowsAPut(t *testing.T) {
	t.Parallel()
	at := freeAddresses(t, 3)
	startServer(t, programIn(t, "ALMANAC_JAEGER"), "--config", fmt.Sprintf(`
receivers: {otlp: {protocols: {http: {endpoint: %q}}}}
exporters: {jaeger_storage_exporter: {trace_storage: store}}
extensions:
  jaeger_storage: {backends: {store: {memory: {max_traces: 1000}}}}
  jaeger_query: {storage: {traces: store}, http: {endpoint: %q}, grpc: {endpoint: %q}}
service:
  extensions: [jaeger_storage, jaeger_query]
  pipelines: {traces: {receivers: [otlp], exporters: [jaeger_storage_exporter]}}
  telemetry: {metrics: {level: none}}
`, at[0], at[1], at[2]))
	c := layOut(t, 3, "--otlp-endpoint", "http://"+at[0])
	c.Form()
	ctx, application, _ := applicationSpan(t)
	if _, err := c.Client.KV.Put(ctx, []byte("k"), []byte("v")); err != nil {
		t.Fatal(err)
	}
	for _, text := range []string{`"operationName":"almanac.v1.KV/Put"`, `"operationName":"attempt"`, `"serviceName":"almanac"`} {
		awaitPage(t, 20*time.Second, "http://"+at[1]+"/api/traces/"+application.Trace, text)
	}
}

func TestPrometheusAlertsOnlyWhenANodeIsKilled(t *testing.T) {
	t.Parallel()
	prometheus := programIn(t, "ALMANAC_PROMETHEUS")
	c, address := start(t, 3), freeAddresses(t, 1)[0]
	rules, _ := filepath.Abs("../../../ops/prometheus/alerts.yaml")
	startServer(t, prometheus, "--config.file", fmt.Sprintf(`
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [%q]
scrape_configs: [{job_name: database, static_configs: [{targets: [%q, %q, %q]}]}]
`, rules, c.Nodes[0].HTTP, c.Nodes[1].HTTP, c.Nodes[2].HTTP), "--web.listen-address="+address, "--storage.tsdb.path=data")
	query := "http://" + address + "/api/v1/query?query="
	awaitPage(t, 30*time.Second, query+"count(count_over_time(almanac_node_up[1m])>5)", `"3"]`)
	// A healthy cluster has no alerts, not even pending ones. Three alerts report the gap between
	// two leaders, which a scrape may see during a leadership transfer, so those only have to
	// clear.
	// AlmanacDiskFilling depends on the machine that runs the test.
	awaitPage(t, 30*time.Second, query+`count_over_time(ALERTS{alertname!="AlmanacDiskFilling"}[5s])`, `"result":[]`)
	const others = `count_over_time(ALERTS{alertname!~"Almanac(RangeWithoutLeader|NoTimestamps|NodeDead|DiskFilling)"}[5m])`
	if page := awaitPage(t, 10*time.Second, query+others, "success"); strings.Contains(page, "Almanac") {
		t.Errorf("a healthy cluster had alerts: %s", page)
	}
	c.Kill(c.Nodes[2], "to fire an alert")
	page := awaitPage(t, 90*time.Second, query+`ALERTS{alertstate="firing"}`, "AlmanacNodeUnreachable")
	if strings.Count(page, "alertname") != 1 || !strings.Contains(page, c.Nodes[2].HTTP) {
		t.Errorf("the alerts are %s", page)
	}
}
