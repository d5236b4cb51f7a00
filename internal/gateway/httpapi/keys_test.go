package httpapi

import (
	"bytes"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestKeys(t *testing.T) {
	kv := &store{values: map[string]string{"there": "<b>"}, revision: 4}
	s := newServer(kv, Options{Node: 3})
	key := []byte("a/b\x00\xff%")
	del := []*almanacv1.Op{{Op: &almanacv1.Op_Delete{Delete: &almanacv1.DeleteRequest{Key: key}}}}
	for _, tt := range []struct {
		method, target string
		status         int
		revision       string
		asks           proto.Message
	}{
		{"GET", "/v1/kv/default/there", 200, "4",
			&almanacv1.GetRequest{Keyspace: "default", Key: []byte("there"), Explain: true}},
		{"HEAD", "/v1/kv/default/there", 200, "4",
			&almanacv1.GetRequest{Keyspace: "default", Key: []byte("there"), Explain: true}},
		{"GET", "/v1/kv/a%2Fb/a/b%00%FF%25", 404, "", &almanacv1.GetRequest{Keyspace: "a/b", Key: key, Explain: true}},
		{"GET", "/v1/kv/o/../a//b/", 404, "",
			&almanacv1.GetRequest{Keyspace: "o", Key: []byte("../a//b/"), Explain: true}},
		{"GET", "/v1/kv/o/k?consistency=linearizable", 404, "",
			&almanacv1.GetRequest{Keyspace: "o", Key: []byte("k"), Consistency: 1, Explain: true}},
		{"GET", "/v1/kv/o/k?consistency=at=77", 404, "",
			&almanacv1.GetRequest{Keyspace: "o", Key: []byte("k"), Consistency: 2, Revision: 77, Explain: true}},
		{"GET", "/v1/kv/o/k?consistency=bounded=1.5s", 404, "", &almanacv1.GetRequest{
			Keyspace: "o", Key: []byte("k"), Consistency: 3, MaxStalenessMs: 1500, Explain: true,
		}},
		{"GET", "/v1/kv/o/k?consistency=versions=5&from=2", 404, "", &almanacv1.GetRequest{
			Keyspace: "o", Key: []byte("k"), Consistency: 5, MaxVersionsBehind: 5, FromNodeId: 2, Explain: true,
		}},
		{"GET", "/v1/kv/o/k?consistency=local", 404, "",
			&almanacv1.GetRequest{Keyspace: "o", Key: []byte("k"), Consistency: 4, Explain: true}},
		{"PUT", "/v1/kv/o/a%2Fb%00%FF%25",
			204, "5", &almanacv1.PutRequest{Keyspace: "o", Key: key, Value: []byte("body")}},
		{"PUT", "/v1/kv/o/new?if_absent=true", 204, "6",
			&almanacv1.PutRequest{Keyspace: "o", Key: []byte("new"), Value: []byte("body"), IfAbsent: true}},
		{"PUT", "/v1/kv/o/new?if_revision=6", 204, "7",
			&almanacv1.PutRequest{Keyspace: "o", Key: []byte("new"), Value: []byte("body"), IfRevision: 6}},
		{"PUT", "/v1/kv/o/new?if_revision=0", 412, "",
			&almanacv1.PutRequest{Keyspace: "o", Key: []byte("new"), Value: []byte("body"), IfAbsent: true}},
		{"DELETE", "/v1/kv/o/a%2Fb%00%FF%25", 204, "9", &almanacv1.TxnRequest{Keyspace: "o", Then: del}},
		{"DELETE", "/v1/kv/o/a%2Fb%00%FF%25?if_revision=8", 412, "", &almanacv1.TxnRequest{
			Keyspace: "o", Then: del, Compares: []*almanacv1.Compare{
				{Key: key, Target: almanacv1.Compare_TARGET_MOD_REVISION, Number: 8},
			},
		}},
	} {
		a := do(t, s, tt.method, tt.target, "body")
		if a.StatusCode != tt.status || a.Header.Get("Almanac-Revision") != tt.revision ||
			a.Header.Get("Almanac-Node") != "3" {
			t.Errorf("%s %s: %d %v %s", tt.method, tt.target, a.StatusCode, a.Header, a.body)
		}
		if !proto.Equal(kv.last, tt.asks) {
			t.Errorf("%s %s asks for %v, want %v", tt.method, tt.target, kv.last, tt.asks)
		}
		if sniff := a.Header.Get("X-Content-Type-Options"); sniff != "nosniff" {
			t.Errorf("%s %s: a browser may show the value as a page: %q", tt.method, tt.target, sniff)
		}
	}
}

func TestBadRequestsForKeys(t *testing.T) {
	kv := &store{}
	s := newServer(kv, Options{})
	for _, tt := range []struct {
		method, target string
		status         int
		says           string
	}{
		{"GET", "/v1/kv/default", 404, "/v1/kv/default/KEY"},
		{"GET", "/v1/kv//k", 404, "/v1/kv/default/KEY"},
		{"POST", "/v1/kv/default/k", 405, "use GET, HEAD, PUT, DELETE"},
		{"PUT", "/v1/kv/default/", 405, "use GET, HEAD"},
		{"DELETE", "/v1/kv/default/", 405, "use GET, HEAD"},
		{"GET", "/v1/kv/default/k?if_revision=1", 400, "use consistency"},
		{"PUT", "/v1/kv/default/k?if_revison=1", 400, "use if_absent, if_revision"},
		{"PUT", "/v1/kv/default/k?if_revision=-1", 400, "the revision of the key's last write"},
		{"PUT", "/v1/kv/default/k?if_revision=1&if_revision=2", 400, "given 2 times"},
		{"PUT", "/v1/kv/default/k?if_absent", 400, "use true or false"},
		{"PUT", "/v1/kv/default/k?if_absent=%zz", 400, "percent-encoded"},
		{"DELETE", "/v1/kv/default/k?if_revision=x", 400, "the revision of the key's last write"},
		{"GET", "/v1/kv/default/k?consistency=strong", 400, "use linearizable, at=REVISION"},
		{"GET", "/v1/kv/default/k?consistency=at", 400, "use linearizable, at=REVISION"},
		{"GET", "/v1/kv/default/k?consistency=bounded=5", 400, "as in bounded=5s"},
		{"GET", "/v1/kv/default/k?consistency=versions=-1", 400, "versions=N"},
		{"GET", "/v1/kv/default/k?from=here", 400, "use a node ID"},
		{"GET", "/v1/kv/default/?limit=-1", 400, "use a number"},
	} {
		a := do(t, s, tt.method, tt.target, "body")
		a.wants(t, tt.status, tt.says)
		var f struct{ Error, Reason, Remedy string }
		if err := json.Unmarshal([]byte(a.body), &f); err != nil || f.Error == "" || f.Reason != "invalid_argument" ||
			f.Remedy == "" {
			t.Errorf("%s %s: %s: %v", tt.method, tt.target, a.body, err)
		}
		if kv.last != nil {
			t.Fatalf("%s %s is let through: %v", tt.method, tt.target, kv.last)
		}
	}
}

func TestList(t *testing.T) {
	kv := &store{}
	s := newServer(kv, Options{})
	a := do(t, s, "GET", "/v1/kv/o/?prefix=users%2F&limit=3", "")
	const want = `{"key":"a","value":"","create_revision":0,"create_revision_str":"0","mod_revision":5,"mod_revision_str":"5","version":0}
{"key":"b","value_base64":"/w==","create_revision":0,"create_revision_str":"0","mod_revision":0,"mod_revision_str":"0","version":0}
{"key":"c","value":"","create_revision":0,"create_revision_str":"0","mod_revision":5,"mod_revision_str":"5","version":0}
`
	if a.StatusCode != 200 || a.body != want || a.Header.Get("Almanac-Revision") != "7" {
		t.Errorf("%d %v\n%s", a.StatusCode, a.Header, a.body)
	}
	if asks := (&almanacv1.ScanRequest{Keyspace: "o", Start: []byte("users/"), End: []byte("users0")}); !proto.Equal(
		kv.last, asks) {
		t.Errorf("it asks for %v, want %v", kv.last, asks)
	}

	// A list that ends early says so in its last line.
	a = do(t, s, "GET", "/v1/kv/o/", "")
	lines := strings.Split(strings.TrimSpace(a.body), "\n")
	if last := lines[len(lines)-1]; len(lines) != 27 ||
		!strings.HasPrefix(last, `{"error":"no quorum","reason":"unavailable"`) {
		t.Errorf("%d lines, the last is %s", len(lines), last)
	}
}

// FuzzRequests sends requests with arbitrary content. Each must get a valid HTTP status, and every
// request that reaches the service must name a key.
func FuzzRequests(f *testing.F) {
	f.Add("PUT", "/v1/kv/default/k", "if_revision=7", "", []byte("value"))
	f.Add("GET", "/v1/kv/default/", "prefix=%FF&limit=2", "", []byte(nil))
	f.Add("DELETE", "/v1/kv/default/%", "", "", []byte(nil))
	f.Add("POST", "/almanac.v1.KV/Get", "", "application/json", []byte(`{"key":"aw=="}`))
	f.Add("POST", "/almanac.v1.KV/Put", "", "application/proto", []byte("\x12\x01k"))
	f.Fuzz(func(t *testing.T, method, path, query, contentType string, body []byte) {
		kv := &store{}
		r := httptest.NewRequest("GET", "/", bytes.NewReader(body))
		r.Method, r.URL.Path, r.URL.RawPath, r.URL.RawQuery = method, path, path, query
		r.Header.Set("Content-Type", contentType)
		w := httptest.NewRecorder()
		newServer(kv, Options{}).ServeHTTP(w, r)
		if w.Code < http.StatusOK || w.Code > 599 {
			t.Errorf("status %d", w.Code)
		}
		if put, ok := kv.last.(*almanacv1.PutRequest); ok && strings.HasPrefix(path, keysPath) && len(put.Key) == 0 {
			t.Errorf("%s puts an empty key", path)
		}
	})
}
