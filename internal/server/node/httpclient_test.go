package node

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// httpClient calls a node as a client in another language does.
type httpClient struct {
	t    *testing.T
	node *Node
	http *http.Client
}

// httpFailure holds the documented fields of an error.
type httpFailure struct {
	Error, Reason, Remedy string
	Refused               struct {
		Item   *int
		Answer string
	}
}

// startHTTP starts a node that has the topic t.
func startHTTP(t *testing.T) httpClient {
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	c := httpClient{t, start(t, o), &http.Client{Transport: &http.Transport{}}}
	t.Cleanup(c.http.CloseIdleConnections)
	put(t, connect(t, c.node), "ready", "")
	c.ok("Events/CreateTopic", `{"name":"t","partitions":4}`, nil)
	return c
}

// post makes a Connect call. The headers are pairs of a name and a value.
func (c httpClient) post(method, body string, headers ...string) *http.Response {
	c.t.Helper()
	r, err := http.NewRequestWithContext(poll.Context(c.t, time.Minute), "POST",
		"http://"+c.node.HTTPAddress()+"/almanac.v1."+method, strings.NewReader(body))
	if err != nil {
		c.t.Fatal(err)
	}
	r.Header.Set("Content-Type", "application/json")
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	response, err := c.http.Do(r)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = response.Body.Close() })
	return response
}

func (c httpClient) ok(method, body string, reply proto.Message) {
	c.t.Helper()
	response := c.post(method, body)
	b, err := io.ReadAll(response.Body)
	if err == nil && reply != nil {
		err = protojson.Unmarshal(b, reply)
	}
	if err != nil || response.StatusCode != http.StatusOK {
		c.t.Fatalf("%s %s: %d %s %v", method, body, response.StatusCode, b, err)
	}
}

func (c httpClient) fails(reason, method, body string, headers ...string) (f httpFailure) {
	c.t.Helper()
	response := c.post(method, body, headers...)
	if err := json.NewDecoder(response.Body).Decode(&f); err != nil || f.Reason != reason || f.Error == "" {
		c.t.Errorf("%s %.200s: got %d %+v %v, want %s", method, body, response.StatusCode, f, err, reason)
	}
	return f
}

func TestHTTPResponsesReportClusterTime(t *testing.T) {
	t.Parallel()
	c := startHTTP(t)
	now := func() int64 {
		var begun almanacv1.BeginResponse
		c.ok("Transactions/Begin", "{}", &begun)
		return int64(begun.Snapshot >> 18)
	}
	timeOf := func(r *http.Response) int64 {
		ms, _ := strconv.ParseInt(r.Header.Get("Almanac-Time"), 10, 64)
		return ms
	}
	before := now()
	health, err := c.http.Get("http://" + c.node.HTTPAddress() + "/healthz")
	if err != nil {
		t.Fatal(err)
	}
	defer health.Body.Close()
	for name, r := range map[string]*http.Response{
		"a health check": health,
		"a call":         c.post("Cluster/Level", "{}"),
		"an error":       c.post("KV/Get", "{}"),
		"a stream":       c.post("KV/Watch", "{}", "Accept", "application/x-ndjson"),
	} {
		if ms := timeOf(r); ms < before-1000 || ms > now() {
			t.Errorf("%s reports the time %d, but the test began at %d", name, ms, before)
		}
	}
	before = now()
	ms := timeOf(c.post("Events/Receive", `{"topic":"t","group":"g","waitMs":1000}`))
	if ms < before+500 {
		t.Errorf("a poll of a second reports a time %d ms after its start", ms-before)
	}

	write := `{"key":"aw==","requestId":{"clientId":"7","number":"%d","again":%t}}`
	var first, again almanacv1.PutResponse
	c.ok("KV/Put", fmt.Sprintf(write, ms<<20, false), &first)
	c.ok("KV/Put", fmt.Sprintf(write, ms<<20, true), &again)
	if first.Revision != again.Revision {
		t.Errorf("a retry with a request ID from the header wrote again, at %d", again.Revision)
	}
}

func TestHTTPErrorsHaveTheSameFields(t *testing.T) {
	t.Parallel()
	c := startHTTP(t)
	binary, _ := proto.Marshal(&almanacv1.GetRequest{Keyspace: "none", Key: []byte("k")})
	inJSON := c.fails("not_found", "KV/Get", `{"keyspace":"none","key":"aw=="}`)
	inBinary := c.fails("not_found", "KV/Get", string(binary), "Content-Type", "application/proto")
	if inJSON.Remedy == "" || inJSON != inBinary {
		t.Errorf("in JSON: %+v; in binary: %+v", inJSON, inBinary)
	}

	c.ok("Keyspaces/Create", `{"name":"brief"}`, nil)
	lines := bufio.NewScanner(c.post("KV/Watch", `{"keyspace":"brief"}`, "Accept", "application/x-ndjson").Body)
	c.ok("Keyspaces/Delete", `{"name":"brief"}`, nil)
	var last httpFailure
	for lines.Scan() {
		if err := json.Unmarshal(lines.Bytes(), &last); err != nil {
			t.Fatal(err)
		}
	}
	if last.Error == "" || last.Reason != "not_found" {
		t.Errorf("the last line of a failed stream: %+v", last)
	}

	withoutAPI := httpClient{t, start(t, testOptions(t.TempDir())), c.http}
	withoutAPI.fails("unavailable", "KV/Get", "{}")
}

func TestConditionsAsText(t *testing.T) {
	t.Parallel()
	c := startHTTP(t)
	put(t, connect(t, c.node), "a b", "open")
	for text, want := range map[string]bool{
		`"a b" value = open`:                      true,
		`"a b" value != open`:                     false,
		`"a b" value < pen and "a b" value > old`: true,
		`"a b" exists and c absent`:               true,
		`"a b" exists and c exists`:               false,
		`"a b" version = 1 and "a b" create > 1`:  true,
		`"a b" mod < 18446744073709551615`:        true,
	} {
		var result almanacv1.TxnResponse
		c.ok("KV/Txn", fmt.Sprintf(`{"condition":%q}`, text), &result)
		if result.Succeeded != want {
			t.Errorf("%s: got %v", text, result.Succeeded)
		}
	}

	publish := `{"topic":"t","events":[{"messageId":%q,"onlyIf":{"text":%q}}]}`
	c.ok("Events/Publish", fmt.Sprintf(publish, "true", `"a b" value = open`), nil)
	c.ok("Transactions/Commit", `{"items":[{"publish":`+fmt.Sprintf(publish, "false", `"a b" absent`)+`}]}`, nil)
	for id, skipped := range map[string]bool{"true": false, "false": true} {
		var got almanacv1.EventsGetResponse
		poll.True(t, "the guard's decision", func() bool {
			c.ok("Events/Get", fmt.Sprintf(`{"topic":"t","event":{"messageId":%q}}`, id), &got)
			return got.Event.Decided != 0
		})
		if e := got.Event; string(e.OnlyIf.Compares[0].Key) != "a b" ||
			(e.State == almanacv1.EventState_EVENT_STATE_SKIPPED) != skipped {
			t.Errorf("the event whose guard is %s: %v", id, e)
		}
	}

	for text, want := range map[string]string{
		"a value = @httpclient_test.go": "column 11: a value that begins with @ must be in quotes",
		"a exists or b exists":          `column 10: expected "and"`,
		"  # nothing":                   "the key is missing",
	} {
		f := c.fails("invalid_argument", "KV/Txn", fmt.Sprintf(`{"condition":%q}`, text))
		if !strings.Contains(f.Error, want) {
			t.Errorf("%s: %s", text, f.Error)
		}
	}
	c.fails("invalid_argument", "KV/Txn", `{"condition":"a exists","compares":[{"key":"aw=="}]}`)
	c.fails("too_large", "KV/Txn", fmt.Sprintf(`{"condition":%q}`, strings.Repeat("a ", 1<<17)))
}

func TestConditionsAsTextRequireReadPermission(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"clerk": {"publish:mail", "read:hr/names/*"}})
	ctx, kv := s.as("clerk"), almanacv1.NewKVClient(s.conn)
	for text, want := range map[string]codes.Code{
		"names/bob exists":                          codes.OK,
		"names/bob exists and salary/bob value = 9": codes.PermissionDenied,
		`"\x73alary/bob" exists`:                    codes.PermissionDenied,
	} {
		txn := &almanacv1.TxnRequest{Keyspace: "hr", Condition: text}
		publish := &almanacv1.PublishRequest{
			Topic: "mail", Events: []*almanacv1.NewEvent{{OnlyIf: &almanacv1.Guard{Keyspace: "hr", Text: text}}},
		}
		var errs [4]error
		_, errs[0] = kv.Txn(ctx, txn)
		_, errs[1] = kv.Txn(ctx, &almanacv1.TxnRequest{
			Keyspace: "hr", Else: []*almanacv1.Op{{Op: &almanacv1.Op_Txn{Txn: &almanacv1.TxnRequest{Condition: text}}}},
		})
		_, errs[2] = almanacv1.NewEventsClient(s.conn).Publish(ctx, publish)
		_, errs[3] = almanacv1.NewTransactionsClient(s.conn).Commit(ctx, &almanacv1.CommitRequest{
			Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Publish{Publish: publish}}},
		})
		for i, err := range errs {
			wantCode(t, fmt.Sprintf("call %d with %s", i, text), err, want)
		}
	}

	// A batch combines the events of several callers, so one mistake must not fail the others.
	got, err := almanacv1.NewEventsClient(s.conn).Publish(ctx, &almanacv1.PublishRequest{
		Topic: "mail", Events: []*almanacv1.NewEvent{{OnlyIf: &almanacv1.Guard{Text: "salary/bob exists and"}}, {}},
	})
	if err != nil || got.Results[0].GetError().GetDetail().GetReason() != "invalid_argument" ||
		got.Results[1].Error != nil {
		t.Errorf("a batch with a syntax error: %v, %v", got, err)
	}
}

func TestGroupsCreateIfNotExists(t *testing.T) {
	t.Parallel()
	c := startHTTP(t)
	create := `{"topic":"t","group":"g","ifNotExists":%t,"policy":{"maxAttempts":%d}}`
	var first, again almanacv1.GroupsCreateResponse
	c.ok("Groups/Create", fmt.Sprintf(create, true, 3), &first)
	c.ok("Groups/Create", fmt.Sprintf(create, true, 4), &again)
	if !first.Created || again.Created || !proto.Equal(first.Group, again.Group) {
		t.Errorf("first %v, then %v", &first, &again)
	}
	c.fails("already_exists", "Groups/Create", fmt.Sprintf(create, false, 3))

	// Unlike the API, the Go client applies the stated settings, and keeps the others.
	g, err := connect(t, c.node).Groups.Create(t.Context(), &almanacv1.GroupsCreateRequest{
		Topic: "t", Group: "g", IfNotExists: true, Policy: &almanacv1.GroupPolicy{MaxDeliveries: new(uint32(9))},
	})
	first.Group.Policy.MaxDeliveries = new(uint32(9))
	if err != nil || !proto.Equal(g, first.Group) {
		t.Errorf("the Go client got %v, %v", g, err)
	}
}

func TestCommitAcksPolledDeliveries(t *testing.T) {
	t.Parallel()
	c := startHTTP(t)
	c.ok("Groups/Create", `{"topic":"t","group":"g","policy":{"mode":"GROUP_MODE_ORDERED"}}`, nil)
	c.ok("Events/Publish", `{"topic":"t","events":[{"orderingKey":"aw=="},{"orderingKey":"aw=="}]}`, nil)
	receive := func(group string) *almanacv1.Delivery {
		var got almanacv1.ReceiveResponse
		c.ok("Events/Receive", fmt.Sprintf(`{"topic":"t","group":%q,"waitMs":25000}`, group), &got)
		if len(got.Events) != 1 {
			t.Fatalf("received %v", &got)
		}
		return got.Events[0]
	}
	commit := func(value string, ids ...string) string {
		return fmt.Sprintf(`{"items":[{"ack":{"topic":"t","group":"g","deliveryIds":["%s"]}},`+
			`{"put":{"key":"aw==","value":%q}}]}`, strings.Join(ids, `","`), value)
	}
	first, foreign := receive("g"), receive("other")
	c.fails("not_found", "Transactions/Commit", commit("", foreign.Id))
	c.fails("invalid_argument", "Transactions/Commit", commit("", first.Id, foreign.Id))
	c.fails("invalid_argument", "Transactions/Commit", commit("", "nonsense"))
	c.ok("Transactions/Commit", commit("MQ==", first.Id), nil)
	f := c.fails("item_refused", "Transactions/Commit", commit("Mg==", first.Id))
	if f.Refused.Item == nil || f.Refused.Answer != "ACK_OUTCOME_ALREADY" {
		t.Errorf("a second ack: %+v", f)
	}
	wantValue(t, connect(t, c.node), "k", "1")
	if next := receive("g"); proto.Equal(next.Position, first.Position) {
		t.Errorf("the acked event was delivered again: %v", next)
	}
}
