package httpapi

import (
	"context"
	"errors"
	"net/http/httptest"
	"testing"

	"connectrpc.com/connect"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// The official Connect client can make calls with both encodings and can decode the errors.
func TestConnectClient(t *testing.T) {
	kv := &store{}
	server := httptest.NewServer(newServer(kv, Options{}))
	defer server.Close()
	for name, o := range map[string]connect.ClientOption{
		"json": connect.WithProtoJSON(), "proto": connect.WithClientOptions(),
	} {
		put := connect.NewClient[almanacv1.PutRequest, almanacv1.PutResponse](server.Client(),
			server.URL+almanacv1.KV_Put_FullMethodName, o)
		get := connect.NewClient[almanacv1.GetRequest, almanacv1.GetResponse](server.Client(),
			server.URL+almanacv1.KV_Get_FullMethodName, o)
		if _, err := put.CallUnary(t.Context(),
			connect.NewRequest(&almanacv1.PutRequest{Key: []byte(name), Value: []byte("v\xff")})); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		got, err := get.CallUnary(t.Context(), connect.NewRequest(&almanacv1.GetRequest{Key: []byte(name)}))
		if err != nil || string(got.Msg.GetKv().GetValue()) != "v\xff" {
			t.Errorf("%s: %v, %v", name, got, err)
		}

		_, err = put.CallUnary(t.Context(),
			connect.NewRequest(&almanacv1.PutRequest{Key: []byte(name), IfAbsent: true}))
		var failed *connect.Error
		if !errors.As(err, &failed) || failed.Code() != connect.CodeFailedPrecondition ||
			failed.Message() != "the key exists" || len(failed.Details()) != 1 {
			t.Fatalf("%s: %v", name, err)
		}
		detail, err := failed.Details()[0].Value()
		if d, ok := detail.(*almanacv1.ErrorDetail); !ok || d.GetReason() != "compare_failed" ||
			d.GetRemedy() != "think" {
			t.Errorf("%s: detail %v, %v", name, detail, err)
		}

		missing := connect.NewClient[almanacv1.GetRequest, almanacv1.GetResponse](server.Client(),
			server.URL+"/almanac.v1.KV/None", o)
		if _, err := missing.CallUnary(t.Context(),
			connect.NewRequest(&almanacv1.GetRequest{})); connect.CodeOf(err) != connect.CodeUnimplemented {
			t.Errorf("%s: a call that does not exist: %v", name, err)
		}
	}
}

// The client's timeout reaches the service.
func TestTimeout(t *testing.T) {
	s := newServer(&store{wait: func(ctx context.Context) error {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}}, Options{})
	do(t, s, "POST", "/almanac.v1.KV/Get", "{}", "Content-Type: application/json", "Connect-Timeout-Ms: 5").
		wants(t, 504, `"code":"deadline_exceeded"`)
}

func TestBadCalls(t *testing.T) {
	kv := &store{}
	s := newServer(kv, Options{})
	for _, tt := range []struct {
		method, path, body string
		header             string
		status             int
		says               string
	}{
		{"GET", "/almanac.v1.KV/Get", "", isJSON, 405, "use POST"},
		{"POST", "/almanac.v1.KV/None", "{}", isJSON, 404, "unknown method /almanac.v1.KV/None"},
		{"POST", "/almanac.v1.KV/Scan", "{}", isJSON, 404, "use gRPC"},
		{"POST", "/almanac.v1.KV/Get", "{}", "Content-Type: text/plain", 415, "send JSON"},
		{"POST", "/almanac.v1.KV/Get", "{}", "Content-Type: application/connect+json", 415, "send JSON"},
		{"POST", "/almanac.v1.KV/Get", "{", isJSON, 400, "the body is not a valid almanac.v1.GetRequest"},
		{"POST", "/almanac.v1.KV/Put", `{"if_revison":"1"}`, isJSON, 400, `unknown field \"if_revison\"`},
		{"POST", "/almanac.v1.KV/Get", `{"key":"?"}`, isJSON, 400, "base64"},
		{"POST", "/almanac.v1.KV/Get", "{}", "Content-Encoding: gzip", 501, "uncompressed"},
		{"POST", "/almanac.v1.KV/Get", "{}", "Connect-Protocol-Version: 2", 400, "use version 1"},
		{"POST", "/almanac.v1.KV/Get", "{}", "Connect-Timeout-Ms: soon", 400, "milliseconds"},
		{"POST", "/almanac.v1.KV/Get", "{}", "Connect-Timeout-Ms: 12345678901", 400, "ten digits"},
	} {
		do(t, s, tt.method, tt.path, tt.body, isJSON, tt.header).wants(t, tt.status, tt.says)
		if kv.last != nil {
			t.Fatalf("%v is let through: %v", tt, kv.last)
		}
	}
}
