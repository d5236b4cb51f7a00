package httpapi

import (
	"log/slog"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/admission"
)

// Each body fits into the budget, but its decoded form does not. Its end is malformed, so a server
// that decodes it responds with another error.
func TestServerAdmitsRequestsBeforeDecodingThem(t *testing.T) {
	limiter := &admission.MemoryLimiter{Bytes: admission.NewPool(4 << 20)}
	s := newServer(&store{}, Options{MemoryLimiter: limiter, Streams: 4})
	almanacv1.RegisterEventsServer(s, almanacv1.UnimplementedEventsServer{})
	almanacv1.RegisterRecordsServer(s, almanacv1.UnimplementedRecordsServer{})
	almanacv1.RegisterKeyspacesServer(s, almanacv1.UnimplementedKeyspacesServer{})
	etcd := NewEtcdGateway(EtcdOptions{Options: s.opts, Logger: slog.New(slog.DiscardHandler)})
	pb.RegisterKVServer(etcd, &pb.UnimplementedKVServer{})

	many := func(element string) string { return strings.Repeat(element, 100_000) + "\xff" }
	longString := `"` + strings.Repeat("A", 2<<20)
	for _, c := range []struct {
		server                       http.Handler
		path, encoding, accept, body string
	}{
		{s, "/almanac.v1.Events/Publish", "proto", "", many("\x12\x00")},
		{s, "/almanac.v1.Events/Publish", "json", "", `{"events":[` + many("{},")},
		{s, "/almanac.v1.Keyspaces/Create", "proto", "", many("\x2a\x00")},
		{s, "/almanac.v1.Keyspaces/Create", "json", "", `{"splitAt":[` + many(`"",`)},
		{s, "/almanac.v1.KV/Stream", "proto", framesType, many("\x0a\x00")},
		{s, "/almanac.v1.Records/AwaitAll", "json", linesType, `{"jobs":[` + many("{},")},
		{s, "/almanac.v1.Records/AwaitAll", "proto", framesType, many("\x1a\x00")},
		{s, "/almanac.v1.KV/Get", "json", "", `{"key":` + longString},
		{s, "/v1/login", "json", "", `{"user":` + longString},
		{s, "/v1/topics/t/groups/g/acks", "json", "", `{"id":` + longString},
		{etcd, "/v3/kv/txn", "json", "", `{"success":[` + many("{},")},
		{etcd, "/v3/kv/range", "json", "", `{"key":` + longString},
	} {
		a := do(t, c.server, http.MethodPost, c.path, c.body, "Content-Type: application/"+c.encoding, "Accept: "+c.accept)
		if !strings.Contains(a.body, "need more than 3 MiB") || limiter.Bytes.Used() != 0 {
			t.Errorf("%s in %s keeps %d bytes, and returns %.200s", c.path, c.encoding, limiter.Bytes.Used(), a.body)
		}
	}
}

func TestServerDoesNotEchoALargeInvalidValue(t *testing.T) {
	body := `{"key":"` + strings.Repeat("?", 1<<20) + `"}`
	a := do(t, newServer(&store{}, Options{}), http.MethodPost, "/almanac.v1.KV/Get", body, "Content-Type: application/json")
	if a.StatusCode != http.StatusBadRequest || len(a.body) > 2000 {
		t.Errorf("the response has the status %d and %d bytes", a.StatusCode, len(a.body))
	}
}
