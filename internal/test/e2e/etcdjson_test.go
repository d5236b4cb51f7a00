//go:build e2e

package e2e

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/textproto"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// gateway is a JSON gateway. Its client decodes HTTP itself, in order to see the chunks.
type gateway struct {
	address string
	tls     *tls.Config
	tokens  map[string]string
}

// jsonCall is a request, and the number of chunks to read from a response that does not end.
type jsonCall struct {
	user, request, body string
	chunks              int
}

// call returns the response's status and its body or chunks, without the values that may differ.
func (g *gateway) call(ctx context.Context, c jsonCall) (string, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", g.address)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	deadline, _ := ctx.Deadline()
	if _ = conn.SetDeadline(deadline); g.tls != nil {
		conn = tls.Client(conn, g.tls)
	}
	header := ""
	if c.user != "" {
		header = "Authorization: " + g.tokens[c.user] + "\r\n"
	}
	fmt.Fprintf(conn, "%s HTTP/1.1\r\nHost: %s\r\n%sContent-Length: %d\r\n\r\n%s", c.request, g.address, header,
		len(c.body), c.body)
	in := textproto.NewReader(bufio.NewReader(conn))
	status, _ := in.ReadLine()
	headers, err := in.ReadMIMEHeader()
	read := func(n int64) string {
		b, readErr := io.ReadAll(io.LimitReader(in.R, n))
		var v map[string]any
		if err = errors.Join(err, readErr, json.Unmarshal(b, &v)); v["token"] != nil {
			g.tokens[strings.Split(c.body, `"`)[3]] = v["token"].(string)
		}
		normalized, _ := json.Marshal(normalize(v))
		return fmt.Sprintf("\n%s with %d newlines", normalized, strings.Count(string(b), "\n"))
	}
	if n, missing := strconv.ParseInt(headers.Get("Content-Length"), 10, 64); missing == nil {
		if n > 0 {
			status += read(n)
		}
		return status, err
	}
	for i := 0; err == nil && (c.chunks == 0 || i < c.chunks); i++ {
		var line string
		line, err = in.ReadLine()
		n, _ := strconv.ParseInt(line, 16, 64)
		if n == 0 {
			break
		}
		status += "\nchunk" + read(n)
		_, _ = in.ReadLine() // the end of the chunk
	}
	return status, err
}

// normalize replaces the values that differ between the systems by their types.
func normalize(v any) any {
	switch v := v.(type) {
	case []any:
		for i := range v {
			v[i] = normalize(v[i])
		}
	case map[string]any:
		if text, _ := v["message"].(string); v["error"] == text { // only older versions of etcd repeat it
			delete(v, "error")
		}
		for name, value := range v {
			text, _ := value.(string)
			switch {
			case name == "header":
				v[name] = "header"
			case strings.HasSuffix(name, "_revision"), name == "rev", name == "token", name == "peerURLs", name == "name",
				name == "ID" && v["clientURLs"] != nil, name == "message" && !strings.HasPrefix(text, "etcdserver:"):
				v[name] = fmt.Sprintf("%T", value)
			case name == "clientURLs":
				v[name], _, _ = strings.Cut(fmt.Sprint(value), "127.")
			default:
				v[name] = normalize(value)
			}
		}
	}
	return v
}

// jsonCalls run in order. In base64, YQ== is "a", Yg== is "b", Yw== is "c" and Yy83 is "c/7".
var jsonCalls = []jsonCall{
	{request: "POST /v3/kv/put", body: `{"key":"YQ==","value":"Yg"}`},
	{request: "POST /v3beta/kv/put", body: `{"key":"YQ==","prevKv":true,"unknown":{}}`},
	{request: "POST /v3/lease/grant", body: `{"ID":7,"TTL":"600"}`},
	{request: "POST /v3/lease/grant", body: `{"ID":"7","TTL":600}`},
	{request: "POST /v3/kv/txn", body: `{"compare":[{"key":"Yg==","target":"CREATE","create_revision":0}],
		"success":[{"request_put":{"key":"Yg==","value":"Yw==","lease":7}}]}`},
	{request: "POST /v3/kv/range", body: `{"key":"YQ==","range_end":"Yw==","limit":1}`},
	{request: "POST /v3/kv/range", body: `{"key":"Yw==","limit":null}`},
	{request: "POST /v3/kv/range", body: `{"key":"YQ==","revision":"9000000000000000000"}`},
	{request: "POST /v3/kv/range"},
	{request: "POST /v3/kv/put", body: `{"key":"!"}`},
	{request: "POST /v3/kv/put", body: `{"key`},
	{request: "GET /v3/kv/put"},
	{request: "POST /v3/nothing"},
	{request: "POST /v3/watch", body: `{"create_request":{"key":"Yg==","start_revision":1}}`, chunks: 2},
	{request: "POST /v3/watch", body: `{"create_request":{"key":"Yg==","range_end":"YQ=="}}`, chunks: 1},
	{request: "POST /v3/lease/keepalive", body: `{"ID":7}`},
	{request: "POST /v3/lock/lock", body: `{"name":"Yw==","lease":7}`},
	{request: "POST /v3/lock/unlock", body: `{"key":"Yy83"}`},
	{request: "POST /v3/election/leader", body: `{"name":"Yw=="}`},
	{request: "POST /v3/election/campaign", body: `{"name":"Yw==","lease":"7","value":"YQ=="}`},
	{request: "POST /v3/election/leader", body: `{"name":"Yw=="}`},
	{request: "POST /v3/election/observe", body: `{"name":"Yw=="}`, chunks: 1},
	{request: "POST /v3/election/proclaim", body: `{"leader":{"key":"Yy83","rev":1,"lease":7}}`},
	{request: "POST /v3/election/resign", body: `{"leader":{"key":"Yy83","rev":1,"lease":7}}`},
	{request: "POST /v3/election/resign"},
	{request: "POST /v3/kv/lease/leases"},
	{request: "POST /v3/kv/lease/revoke", body: `{"ID":7}`},
	{request: "POST /v3/lease/revoke", body: `{"ID":7}`},
	{request: "POST /v3/lease/keepalive", body: `{"ID":7}`},
	{request: "POST /v3/lease/keepalive"},
	{request: "POST /v3/lease/timetolive", body: `{"ID":7}`},
	{request: "POST /v3/kv/deleterange", body: `{"key":"YQ==","prev_kv":true}`},
	{request: "POST /v3/cluster/member/list"},

	{request: "POST /v3/auth/authenticate", body: `{"name":"ann","password":"long enough"}`},
	{request: "POST /v3/auth/user/add", body: `{"name":"root","password":"long enough"}`},
	{request: "POST /v3/auth/user/grant", body: `{"user":"root","role":"root"}`},
	{request: "POST /v3/auth/user/add", body: `{"name":"ann","password":"long enough"}`},
	{request: "POST /v3/auth/role/add", body: `{"name":"readers"}`},
	{request: "POST /v3/auth/role/grant", body: `{"name":"readers","perm":{"permType":"READ","key":"YQ=="}}`},
	{request: "POST /v3/auth/user/grant", body: `{"user":"ann","role":"readers"}`},
	{request: "POST /v3/auth/enable"},
	{request: "POST /v3/auth/authenticate", body: `{"name":"ann","password":"long enough"}`},
	{user: "ann", request: "POST /v3/kv/range", body: `{"key":"YQ=="}`},
	{user: "ann", request: "POST /v3/kv/put", body: `{"key":"YQ=="}`},
	{user: "ann", request: "POST /v3/watch", body: `{"create_request":{"key":"Yg=="}}`, chunks: 1},
	{user: "ann", request: "POST /v3/cluster/member/list"},
	{request: "POST /v3/auth/authenticate", body: `{"name":"ann","password":"wrong"}`},
	{user: "invalid", request: "POST /v3/kv/range", body: `{"key":"YQ=="}`},
}

func TestJSONGatewayAgreesWithEtcd(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	t.Run("without TLS", func(t *testing.T) {
		t.Parallel()
		compareGateways(t, startEtcd(t), start(t, 1), nil, nil)
	})
	t.Run("with TLS", func(t *testing.T) {
		t.Parallel()
		peerProgram(t, "etcd")
		ca := certs.Dir{Path: t.TempDir(), Now: time.Now}
		server, root := t.TempDir(), certs.Dir{Path: t.TempDir(), Now: time.Now}
		err := errors.Join(ca.NewAuthority(), ca.NewNode(server, "127.0.0.1"), ca.NewUser(root.Path, certs.Root))
		set, loadErr := root.Load()
		if err = errors.Join(err, loadErr); err != nil {
			t.Fatal(err)
		}
		c := layOut(t, 1, "--certs", server, "--insecure") // so that access control starts disabled, as in etcd
		c.Form()
		etcd := startEtcd(t, "--cert-file", filepath.Join(server, "tls.crt"), "--key-file", filepath.Join(server, "tls.key"))
		anonymous := &tls.Config{RootCAs: set.Pool(), ServerName: "127.0.0.1"}
		certified := anonymous.Clone()
		certified.Certificates = []tls.Certificate{set.Pair}
		compareGateways(t, etcd, c, anonymous, certified)
	})
}

func compareGateways(t *testing.T, etcdAddress string, c *cluster, etcdTLS, almanacTLS *tls.Config) {
	gateways := [2]*gateway{{address: etcdAddress, tls: etcdTLS}, {address: c.Endpoints(), tls: almanacTLS}}
	for _, g := range gateways {
		g.tokens = map[string]string{"invalid": "invalid"}
		poll.Until(t, 30*time.Second, "a watch", func(ctx context.Context) string {
			got, err := g.call(ctx, jsonCall{request: "POST /v3/watch", body: `{"create_request":{}}`, chunks: 1})
			if strings.Contains(got, `"created":true`) {
				return ""
			}
			return fmt.Sprint(got, err)
		})
	}
	// etcd sends the newline of a large message in a chunk of its own, so only Almanac is checked.
	large := `{"key":"ZA==","value":"` + strings.Repeat("A", 400_000) + `"}`
	_, putErr := gateways[1].call(t.Context(), jsonCall{request: "POST /v3/kv/put", body: large})
	got, err := gateways[1].call(poll.Context(t, 10*time.Second),
		jsonCall{request: "POST /v3/watch", body: `{"create_request":{"key":"ZA==","start_revision":1}}`, chunks: 2})
	if err = errors.Join(putErr, err); err != nil || len(got) < 400_000 || !strings.HasSuffix(got, " with 1 newlines") {
		t.Errorf("a large event: %v, %.300s", err, got)
	}
	for _, call := range jsonCalls {
		want, wantErr := gateways[0].call(poll.Context(t, 10*time.Second), call)
		got, err := gateways[1].call(poll.Context(t, 10*time.Second), call)
		if err = errors.Join(wantErr, err); err != nil || got != want {
			t.Errorf("%s %.100s: %v\nAlmanac: %.600s\netcd: %.600s", call.request, call.body, err, got, want)
		}
	}
}
