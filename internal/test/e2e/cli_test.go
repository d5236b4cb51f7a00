//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/tier"
)

// object is one line of a result.
type object map[string]any

// fields returns the names of the fields in alphabetical order.
func (o object) fields() []string {
	var names []string
	for name := range o {
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

func (o object) num(name string) int64 {
	f, _ := o[name].(float64)
	return int64(f)
}

// shell is a user on the command line of a cluster.
type shell struct {
	*cluster
	t *testing.T
}

// do runs a command with -o json, checks the exit code, and returns the lines of stdout.
func (s shell) do(code int, args ...string) []object {
	s.t.Helper()
	objects, _ := s.doErr(code, args...)
	return objects
}

// doErr also returns the error and checks its fields.
func (s shell) doErr(code int, args ...string) (objects []object, failure object) {
	s.t.Helper()
	a := s.cli(append([]string{"-o", "json"}, args...)...)
	// the answer came late, as on a busy machine
	if line, rest, more := strings.Cut(a.err, "\n"); more && strings.HasPrefix(line, `{"trying":`) {
		a.err = rest
	}
	if a.code != code {
		s.t.Fatalf("%v: exit %d, want %d\n%s%s", args, a.code, code, a.out, a.err)
	}
	if code == 0 && a.err != "" {
		s.t.Errorf("%v: stderr says %q", args, a.err)
	}
	objects = s.decode(a.out, args)
	if code != 0 {
		if err := json.Unmarshal([]byte(a.err), &failure); err != nil {
			s.t.Fatalf("%v: stderr %q: %v", args, a.err, err)
		}
		if got := failure.fields(); !slices.Equal(got, []string{"error", "reason", "remedy"}) ||
			failure["error"] == "" {
			s.t.Errorf("%v: the error has fields %v: %v", args, got, failure)
		}
	}
	return objects, failure
}

// decode parses the lines of JSON that a command has printed.
func (s shell) decode(printed string, args []string) (objects []object) {
	s.t.Helper()
	for line := range strings.Lines(printed) {
		var o object
		if err := json.Unmarshal([]byte(line), &o); err != nil {
			s.t.Fatalf("%v: %q: %v", args, line, err)
		}
		objects = append(objects, o)
	}
	return objects
}

// fails checks that a command fails with exit code 1 and this reason.
func (s shell) fails(reason string, args ...string) {
	s.t.Helper()
	if _, f := s.doErr(1, args...); f["reason"] != reason || f["remedy"] == "" {
		s.t.Errorf("%v: %v, want reason %s and a remedy", args, f, reason)
	}
}

// wants checks that there are n lines with these fields.
func (s shell) wants(objects []object, n int, fields string) []object {
	s.t.Helper()
	want := strings.Fields(fields)
	slices.Sort(want)
	if len(objects) != n {
		s.t.Fatalf("%d lines, want %d: %v", len(objects), n, objects)
	}
	for _, o := range objects {
		if got := o.fields(); !slices.Equal(got, want) {
			s.t.Fatalf("fields %v, want %v", got, want)
		}
	}
	return objects
}

const (
	kvFields    = "key value create_revision create_revision_str mod_revision mod_revision_str version"
	eventFields = "topic partition position id key due_ms delivered_ms lateness_ms attempt payload"
	topicFields = "topic partitions protocol replicas retention_ms retention_bytes retention_hard protected quota_bytes " +
		"rate_events rate_bytes max_event_bytes max_horizon_ms dedup_window_ms key_index in leaders_in ranges bytes"
)

// TestCommandLine uses every command as a user would.
func TestCommandLine(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	for _, part := range []struct {
		name string
		run  func(shell)
	}{
		{"keys", shellKeys}, {"usage", shellUsage}, {"keyspaces", shellKeyspaces}, {"topics", shellTopics},
		{"events", shellEvents}, {"future", shellFuture}, {"failures", shellFailures}, {"ordered", shellOrdered},
		{"subscribe", shellSubscribe}, {"prefetch", shellPrefetch}, {"cluster", shellCluster},
	} {
		t.Run(part.name, func(t *testing.T) {
			part.run(shell{c, t})
		})
	}
}

func shellKeys(s shell) {
	put := s.wants(s.do(0, "kv", "put", "k", "v1"), 1, "revision revision_str")[0]
	first := put["revision_str"].(string)
	if len(s.do(0, "kv", "get", "missing")) != 0 {
		s.t.Error("a missing key prints something")
	}
	if a := s.cli("kv", "get", "missing"); a.code != 0 || a.out != "" || a.err != "" {
		s.t.Errorf("a missing key as text: %+v", a)
	}
	got := s.wants(s.do(0, "kv", "get", "k"), 1, kvFields)[0]
	if got["key"] != "k" || got["value"] != "v1" || got["version"] != 1.0 || got["mod_revision_str"] != first ||
		got["create_revision_str"] != first {
		s.t.Errorf("got %v, written at %s", got, first)
	}
	explained := kvFields + " node_id path staleness_ms versions_behind epoch"
	for _, consistency := range []string{"linearizable", "at=" + first, "bounded=1h", "versions=9", "local"} {
		got := s.wants(s.do(0, "kv", "get", "k", "--explain", "--from", "2", "--consistency", consistency), 1,
			explained)[0]
		if got["value"] != "v1" || got["node_id"] != 2.0 || got["path"] == "" {
			s.t.Errorf("%s: got %v", consistency, got)
		}
	}
	if got := s.wants(s.do(0, "kv", "get", "missing", "--explain"), 1,
		"node_id path staleness_ms versions_behind epoch")[0]; got["path"] == "" {
		s.t.Errorf("how a missing key was read: %v", got)
	}
	s.fails("invalid_argument", "kv", "get", "k", "--from", "9")
	s.fails("compare_failed", "kv", "put", "k", "v2", "--if-absent")
	s.fails("compare_failed", "kv", "put", "k", "v2", "--if-rev", "1")
	s.fails("compare_failed", "kv", "put", "k", "v2", "--if-rev", "0")
	s.do(0, "kv", "put", "k", "v2", "--if-rev", first)
	if a := s.cli("kv", "get", "k", "--value-only"); a.out != "v2\n" {
		s.t.Errorf("%+v", a)
	}
	if old := s.do(0, "kv", "get", "k", "--rev", first); len(old) != 1 || old[0]["value"] != "v1" {
		s.t.Errorf("at revision %s: %v", first, old)
	}
	s.fails("future_revision", "kv", "get", "k", "--rev", "9000000000000000000")
	s.do(0, "kv", "put", "new", "n", "--if-absent")
	s.do(0, "kv", "put", "bytes", "\xff\xfe")
	s.wants(s.do(0, "kv", "get", "bytes"), 1, strings.Replace(kvFields, " value ", " value_base64 ", 1))
	for i := range 5 {
		s.do(0, "kv", "put", fmt.Sprintf("p/%d", i), "x")
	}
	s.wants(s.do(0, "kv", "get", "p/", "--prefix"), 5, kvFields)
	s.wants(s.do(0, "kv", "get", "p/", "--prefix", "--limit", "2"), 2, kvFields)
	s.wants(s.do(0, "kv", "get", "p/1", "p/3"), 2, kvFields)
	s.wants(s.do(0, "kv", "get", "p/", "--prefix", "--keys-only"), 5, strings.Replace(kvFields, " value ", " ", 1))
	if a := s.cli("kv", "get", "p/", "--prefix", "--keys-only"); a.out != "p/0\np/1\np/2\np/3\np/4\n" {
		s.t.Errorf("%+v", a)
	}
	s.wants(s.do(0, "kv", "scan", "p/", "--prefix"), 5, kvFields)
	s.wants(s.do(0, "kv", "scan", "p/1", "p/3", "--keys-only"), 2, strings.Replace(kvFields, " value ", " ", 1))
	if a := s.cli("kv", "scan", "p/2", "--reverse"); a.out != "p/4\tx\np/3\tx\np/2\tx\n" {
		s.t.Errorf("%+v", a)
	}
	if old := s.do(0, "kv", "scan", "--rev", first); len(old) != 1 || old[0]["value"] != "v1" {
		s.t.Errorf("at revision %s: %v", first, old)
	}
	s.fails("future_revision", "kv", "scan", "--rev", "9000000000000000000")
	shellHTTP(s)
	for _, del := range []struct {
		args string
		want int64
	}{{"p/0", 1}, {"p/1 p/3", 2}, {"p/", 0}, {"p/ --prefix", 2}} {
		o := s.wants(s.do(0, append([]string{"kv", "del"}, strings.Fields(del.args)...)...), 1, "deleted")
		if o[0].num("deleted") != del.want {
			s.t.Errorf("del %s: %v, want %d", del.args, o, del.want)
		}
	}
	if left := s.do(0, "kv", "get", "p/", "--prefix"); len(left) != 0 {
		s.t.Errorf("left after deleting: %v", left)
	}
	s.fails("too_large", "kv", "put", strings.Repeat("k", 5000), "v")
}

// shellHTTP lists keys over HTTP: each node has them, and prints them like the command line.
func shellHTTP(s shell) {
	want := s.cli("-o", "json", "kv", "scan").out
	for _, n := range s.Nodes {
		resp, err := http.Get("http://" + n.HTTP + "/v1/kv/default/")
		if err != nil {
			s.t.Fatal(err)
		}
		got, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != http.StatusOK || err != nil || string(got) != want {
			s.t.Errorf("%s: %d %v\n%s\nwant\n%s", n.HTTP, resp.StatusCode, err, got, want)
		}
	}
}

func shellUsage(s shell) {
	for _, args := range [][]string{
		{"kv", "get"}, {"kv", "put", "k"}, {"kv", "put", "", "v"}, {"kv", "get", "k", "--no-such-flag"},
		{"no-such-command"},
		{"kv", "get", "k", "--keys-only", "--value-only"}, {"topic", "create"},
		{"topic", "create", "t", "--partitions", "0"},
		{"event", "subscribe", "t"}, {"event", "publish", "t", "x", "--at", "yesterday"},
		{"event", "publish", "t", "x", "--at", "5", "--in", "5s"}, {"event", "publish", "t", "x", "--count", "0"},
		{"event", "subscribe", "t", "--group", "g", "--timeout", "0s"}, {"kv"}, {"cluster", "status", "x"},
	} {
		if _, f := s.doErr(2, args...); f["reason"] != "usage" {
			s.t.Errorf("%v: %v", args, f)
		}
	}
	// Nothing listens there.
	a := run(s.t, time.Minute, "", binary, "--endpoints", "127.0.0.1:1", "--request-timeout", "2s", "-o", "json", "kv",
		"get", "k")
	if a.code != 1 || a.took > 12*time.Second || !strings.Contains(a.err, "127.0.0.1:1") {
		s.t.Errorf("without a server: %+v", a)
	}
}

func shellTopics(s shell) {
	made := s.wants(s.do(0, "topic", "create", "orders", "--partitions", "4", "--retention", "1h"), 1, topicFields)[0]
	if made["topic"] != "orders" || made.num("partitions") != 4 || made.num("retention_ms") != 3_600_000 {
		s.t.Errorf("made %v", made)
	}
	s.fails("already_exists", "topic", "create", "orders")
	s.fails("already_exists", "topic", "create", "orders", "--partitions", "9", "--if-not-exists")
	again := s.wants(s.do(0, "topic", "create", "orders", "--if-not-exists"), 1, topicFields)[0]
	if again.num("partitions") != 4 || again.num("retention_ms") != 3_600_000 {
		s.t.Errorf("--if-not-exists changed the topic: %v", again)
	}
	s.do(0, "topic", "create", "default")
	list := s.wants(s.do(0, "topic", "list"), 2, topicFields)
	if list[0]["topic"] != "default" || list[0].num("partitions") != 8 || list[1]["topic"] != "orders" {
		s.t.Errorf("topics %v", list)
	}
	if d := s.wants(s.do(0, "topic", "describe", "orders"), 1, topicFields)[0]; d.num("partitions") != 4 {
		s.t.Errorf("described %v", d)
	}
	s.fails("not_found", "topic", "describe", "none")
	s.fails("not_found", "topic", "delete", "none")
	s.fails("invalid_argument", "topic", "create", "a/b")
	s.fails("invalid_argument", "topic", "create", "many", "--replicas", "5")

	s.do(0, "event", "publish", "orders", "old", "--count", "3")
	if d := s.wants(s.do(0, "topic", "delete", "orders"), 1, "topic deleted")[0]; d["deleted"] != true {
		s.t.Errorf("%v", d)
	}
	s.fails("not_found", "event", "publish", "orders", "x")
	s.fails("not_found", "event", "subscribe", "orders", "--group", "g", "--count", "1", "--timeout", "5s")
	s.do(0, "topic", "create", "orders", "--partitions", "2")
	s.do(0, "event", "publish", "orders", "new")
	got := s.do(3, "event", "subscribe", "orders", "--group", "g", "--count", "2", "--timeout", "2s")
	if len(got) != 1 || got[0]["payload"] != "new" {
		s.t.Errorf("a topic made again holds %v", got)
	}
	s.do(0, "topic", "delete", "orders")
	s.do(0, "topic", "delete", "default")
	if left := s.do(0, "topic", "list"); len(left) != 0 {
		s.t.Errorf("topics left: %v", left)
	}
}

func shellEvents(s shell) {
	const fields = "topic partition position handle id due_ms outcome"
	s.do(0, "topic", "create", "e", "--partitions", "4")
	one := s.wants(s.do(0, "event", "publish", "e", "hello", "--id", "m1", "--in", "1h"), 1, fields)[0]
	if due := time.UnixMilli(one.num("due_ms")); time.Until(due) < 59*time.Minute || one["id"] != "m1" ||
		!strings.HasPrefix(one["position"].(string), fmt.Sprint(one.num("due_ms"), "-")) {
		s.t.Errorf("published %v", one)
	}
	dup := s.wants(s.do(0, "event", "publish", "e", "hello", "--id", "m1", "--in", "1h"), 1, fields)[0]
	if dup["outcome"] != "duplicate" || dup["position"] != one["position"] {
		s.t.Errorf("published again: %v", dup)
	}
	at := time.Now().Add(2 * time.Hour).Truncate(time.Millisecond)
	for _, form := range []string{fmt.Sprint(at.UnixMilli()), at.UTC().Format(time.RFC3339Nano)} {
		if o := s.do(0, "event", "publish", "e", "x", "--at", form); o[0].num("due_ms") != at.UnixMilli() {
			s.t.Errorf("--at %s: %v", form, o)
		}
	}
	many := s.wants(s.do(0, "event", "publish", "e", "m", "--count", "2500", "--in", "1h"), 2500, fields)
	partitions := map[int64]int{}
	for _, o := range many {
		partitions[o.num("partition")]++
	}
	s.t.Logf("2500 events over partitions: %v", partitions)
	keyed := s.do(0, "event", "publish", "e", "k", "--key", "same", "--count", "50", "--in", "1h")
	for _, o := range keyed {
		if o["partition"] != keyed[0]["partition"] {
			s.t.Fatalf("one ordering key in partitions %v and %v", o["partition"], keyed[0]["partition"])
		}
	}
	a := run(s.t, time.Minute, "from stdin", binary, "--endpoints", s.Endpoints(), "event", "publish", "e", "-",
		"--id", "stdin")
	if a.code != 0 {
		s.t.Errorf("%+v", a)
	}
	got := s.do(0, "event", "subscribe", "e", "--group", "g", "--count", "1", "--timeout", "10s")
	if s.wants(got, 1, eventFields); got[0]["payload"] != "from stdin" || got[0]["id"] != "stdin" {
		s.t.Errorf("got %v", got)
	}
	s.fails("too_large", "event", "publish", "e", "x", "--id", strings.Repeat("i", 2000))
	s.fails("invalid_argument", "event", "publish", "e", "x", "--at", "9000000000000000")
}

func shellFuture(s shell) {
	s.do(0, "topic", "create", "f", "--partitions", "4")
	s.do(0, "event", "publish", "f", "x", "--id", "a", "--in", "1h")
	s.do(0, "event", "publish", "f", "y", "--key", "k", "--in", "2h")
	const fields = "topic partition position handle id key state due_ms size headers payload"
	if list := s.wants(s.do(0, "event", "list", "f"), 2, fields); list[0]["id"] != "a" || list[1]["key"] != "k" {
		s.t.Errorf("listed %v", list)
	}
	if e := s.wants(s.do(0, "event", "get", "f", "--id", "a"), 1, fields+" groups")[0]; e["payload"] != "x" ||
		e["state"] != "pending" {
		s.t.Errorf("got %v", e)
	}
	if n := s.wants(s.do(0, "event", "count", "f"), 1, "count bytes estimated")[0]; n.num("count") != 2 {
		s.t.Errorf("counted %v", n)
	}
	if m := s.do(0, "event", "reschedule", "f", "--id", "a", "--in", "3h")[0]; m["answer"] != "moved" {
		s.t.Errorf("moved %v", m)
	}
	for _, want := range []string{"cancelled", "already_cancelled"} {
		if c := s.do(0, "event", "cancel", "f", "--id", "a")[0]; c["answer"] != want {
			s.t.Errorf("cancelled %v, want %s", c, want)
		}
	}
	s.fails("not_found", "event", "get", "f", "--id", "a")
	s.do(0, "event", "cancel", "f", "--all")
	if left := s.do(0, "event", "list", "f"); len(left) != 0 {
		s.t.Errorf("left: %v", left)
	}
}

func shellFailures(s shell) {
	s.do(0, "topic", "create", "d", "--partitions", "1")
	s.do(0, "event", "publish", "d", "bad")
	s.wants(s.do(0, "event", "subscribe", "d", "--group", "g", "--count", "1", "--nack", "--give-up"), 1, eventFields)
	dead := s.wants(s.do(0, "dlq", "list", "d", "--group", "g"), 1,
		"topic partition number position id key attempts failures reason error died_ms payload")
	if dead[0]["payload"] != "bad" {
		s.t.Errorf("dead letters %v", dead)
	}
	if g := s.wants(s.do(0, "group", "describe", "d", "--group", "g"), 1,
		"topic group partition cursor lag lag_more oldest_ms in_flight retrying dead dropped state")[0]; g.num(
		"dead") != 1 {
		s.t.Errorf("the group is %v", g)
	}
	s.do(0, "dlq", "redrive", "d", "--group", "g")
	if again := s.do(0, "event", "subscribe", "d", "--group", "g", "--count", "1"); again[0]["payload"] != "bad" {
		s.t.Errorf("redriven: %v", again)
	}
	if r := s.wants(s.do(0, "event", "replay", "d", "--group", "g"), 1, "topic group replayed")[0]; r.num(
		"replayed") != 1 {
		s.t.Errorf("replayed: %v", r)
	}
	if again := s.do(0, "event", "subscribe", "d", "--group", "g", "--count", "1"); again[0]["payload"] != "bad" {
		s.t.Errorf("replayed: %v", again)
	}
	if all := s.do(0, "event", "replay", "d"); len(all) != 1 || all[0]["payload"] != "bad" {
		s.t.Errorf("printed once more: %v", all)
	}
	for _, flag := range []string{"--dry-run", "--yes"} {
		r := s.wants(s.do(0, "group", "reset", "d", "--group", "g", "--to", "earliest", flag), 1,
			"topic group reset again skipped woken")[0]
		if r.num("again") != 1 || r.num("skipped") != 0 || r["reset"] != (flag == "--yes") {
			s.t.Errorf("reset %s: %v", flag, r)
		}
	}
	s.fails("invalid_argument", "group", "reset", "d", "--group", "g", "--to", "2100-01-01T00:00:00Z")
	s.fails("not_found", "event", "replay", "d", "--group", "none")
	s.do(0, "group", "delete", "d", "--group", "g")
	s.fails("not_found", "dlq", "redrive", "d", "--group", "g")
	s.fails("not_found", "group", "describe", "d", "--group", "g")
}

// shellOrdered lets an event of key a fail: the next one of the key waits for it.
func shellOrdered(s shell) {
	s.do(0, "topic", "create", "o", "--partitions", "1")
	for _, e := range []string{"a1", "a2", "b1"} {
		s.do(0, "event", "publish", "o", e, "--key", e[:1])
	}
	group := s.do(0, "group", "create", "o", "--group", "g", "--ordered", "--retry-backoff", "300ms")
	if group[0]["mode"] != "ordered" {
		s.t.Errorf("made %v", group)
	}
	if bad := s.do(0, "event", "subscribe", "o", "--group", "g", "--ordered", "--count", "1",
		"--nack"); bad[0]["payload"] != "a1" {
		s.t.Errorf("refused %v", bad)
	}
	var got []any
	for _, e := range s.do(0, "event", "subscribe", "o", "--group", "g", "--count", "3") {
		got = append(got, e["payload"])
	}
	if first := slices.Index(got, any("a1")); first < 0 || first > slices.Index(got, any("a2")) {
		s.t.Errorf("an ordered group got %v", got)
	}
	if group := s.do(0, "group", "alter", "o", "--group", "g", "--shared"); group[0]["mode"] != "shared" {
		s.t.Errorf("altered to %v", group)
	}
	s.fails("invalid_argument", "event", "subscribe", "o", "--group", "g", "--ordered", "--count", "1")
}

func shellSubscribe(s shell) {
	s.do(0, "topic", "create", "sub", "--partitions", "1")
	s.do(0, "event", "publish", "sub", "x", "--count", "20", "--id", "i", "--key", "k")
	first := s.wants(s.do(0, "event", "subscribe", "sub", "--group", "a", "--count", "5"), 5, eventFields)
	for i, o := range first {
		if o["payload"] != fmt.Sprintf("x-%d", i+1) || o["id"] != fmt.Sprintf("i-%d", i+1) ||
			o["key"] != "k" || o.num("attempt") != 1 ||
			o.num("lateness_ms") < 0 || o.num("lateness_ms") != o.num("delivered_ms")-o.num("due_ms") {
			s.t.Errorf("delivery %d: %v", i, o)
		}
	}
	rest := s.do(3, "event", "subscribe", "sub", "--group", "a", "--count", "100", "--timeout", "10s")
	if len(rest) != 15 || rest[0]["payload"] != "x-6" {
		s.t.Errorf("the rest: %d, first %v", len(rest), rest[0])
	}
	if none := s.do(0, "event", "subscribe", "sub", "--group", "a", "--timeout", "3s"); len(none) != 0 {
		s.t.Errorf("acked events come again: %v", none)
	}
	if all := s.do(0, "event", "subscribe", "sub", "--group", "another", "--count", "20"); len(all) != 20 {
		s.t.Errorf("another group gets %d", len(all))
	}
	if tail := s.do(0, "event", "subscribe", "sub", "--group", "tail", "--start", first[4]["position"].(string),
		"--count", "1"); tail[0]["payload"] != "x-5" {
		s.t.Errorf("a group that starts at the fifth event gets %v", tail)
	}
	if tail := s.do(0, "event", "subscribe", "sub", "--group", "tail", "--start", "yesterday 9:00", "--count",
		"1"); tail[0]["payload"] != "x-6" {
		s.t.Errorf("a group that exists does not go on, but gets %v", tail)
	}
	s.fails("invalid_argument", "event", "subscribe", "sub", "--group", "future", "--start", "2100-01-01T00:00:00Z")
	began := time.Now()
	s.do(0, "event", "publish", "sub", "later", "--in", "1500ms")
	later := s.do(0, "event", "subscribe", "sub", "--group", "a", "--count", "1", "--timeout", "10s")
	if took := time.Since(began); took < 1500*time.Millisecond || later[0]["payload"] != "later" {
		s.t.Errorf("%v after %v", later, took)
	}
	s.t.Logf("an event with --in 1500ms came %d ms late", later[0].num("lateness_ms"))
	text := s.cli("event", "subscribe", "sub", "--group", "text", "--count", "1")
	if text.code != 0 || !strings.Contains(text.out, "sub/0 ") || !strings.Contains(text.out, "id=i-1 key=k x-1") {
		s.t.Errorf("as text: %+v", text)
	}
}

// shellPrefetch checks that events which a member has received but not printed return to the
// group at once.
func shellPrefetch(s shell) {
	s.do(0, "topic", "create", "ahead", "--partitions", "3")
	s.do(0, "event", "publish", "ahead", "x", "--count", "300")
	seen := map[string]bool{}
	began := time.Now()
	for _, n := range []int{1, 10, 89, 200} {
		for _, o := range s.do(0, "event", "subscribe", "ahead", "--group", "g", "--count", fmt.Sprint(n),
			"--timeout", "20s") {
			if seen[o["payload"].(string)] {
				s.t.Errorf("%v came twice", o)
			}
			seen[o["payload"].(string)] = true
		}
	}
	took := time.Since(began)
	s.t.Logf("four members in a row got all %d events in %v", len(seen), took.Round(time.Millisecond))
	if len(seen) != 300 || took > 25*time.Second { // the time to ack is 30 s
		s.t.Errorf("%d of 300 events in %v", len(seen), took)
	}
}

func shellKeyspaces(s shell) {
	const fields = "keyspace keyspace_id protocol replicas split_bytes in leaders_in history_ms history_since_ms " +
		"protected " +
		"ranges bytes old_bytes live_bytes quota_bytes"
	made := s.wants(s.do(0, "keyspace", "create", "orders", "--split-size", "8MiB", "--split-at", "p,g"), 1, fields)[0]
	if made["keyspace"] != "orders" || made.num("replicas") != 3 || made.num("split_bytes") != 8<<20 ||
		made.num("ranges") != 3 {
		s.t.Errorf("made %v", made)
	}
	s.fails("already_exists", "keyspace", "create", "orders")
	if again := s.do(0, "keyspace", "create", "orders", "--if-not-exists")[0]; again.num("keyspace_id") != made.num(
		"keyspace_id") {
		s.t.Errorf("made again: %v", again)
	}
	s.do(0, "kv", "put", "here", "1", "--keyspace", "orders")
	if got := s.do(0, "kv", "get", "here", "--keyspace", "orders"); len(got) != 1 || got[0]["value"] != "1" {
		s.t.Errorf("in the keyspace: %v", got)
	}
	if got := s.do(0, "kv", "scan", "--keyspace", "orders"); len(got) != 1 {
		s.t.Errorf("a scan of the keyspace: %v", got)
	}
	if got := s.do(0, "kv", "get", "here"); len(got) != 0 {
		s.t.Errorf("in the default keyspace: %v", got)
	}
	if altered := s.do(0, "keyspace", "alter", "orders", "--split-at", "k", "--split-size", "0")[0]; altered.num(
		"ranges") != 4 || altered.num("split_bytes") != 0 {
		s.t.Errorf("altered: %v", altered)
	}
	s.wants(s.do(0, "keyspace", "alter", "orders", "--protocol", "chain"), 1, "keyspace protocol ranges changed left")
	s.fails("invalid_argument", "keyspace", "alter", "orders", "--protocol", "paxos")
	s.fails("invalid_argument", "keyspace", "alter", "system", "--protocol", "chain")
	s.wants(s.do(0, "keyspace", "describe", "orders"), 1, fields)
	s.wants(s.do(0, "keyspace", "list"), 3, fields)
	s.fails("not_found", "kv", "get", "k", "--keyspace", "none")
	s.fails("invalid_argument", "kv", "put", "k", "1", "--keyspace", "system")
	s.wants(s.do(0, "keyspace", "compact", "orders"), 1, "revision revision_str")
	s.fails("compacted", "keyspace", "compact", "orders", "--at", "yesterday 9:00")
	s.fails("future_revision", "keyspace", "compact", "orders", "--at", "2100-01-01 00:00")
	s.doErr(2, "keyspace", "compact", "orders", "--at", "some day")
	if altered := s.do(0, "keyspace", "alter", "orders", "--history", "2d")[0]; altered.num(
		"history_ms") != 2*24*3600*1000 {
		s.t.Errorf("a history of 2 days: %v", altered)
	}
	s.fails("invalid_argument", "keyspace", "alter", "orders", "--history", "9min")
	s.doErr(2, "keyspace", "alter", "orders", "--history", "long")
	s.fails("invalid_argument", "keyspace", "create", "a/b")
	s.fails("invalid_argument", "keyspace", "create", "even", "--replicas", "2")
	s.fails("invalid_argument", "keyspace", "create", "many", "--replicas", "5")
	s.fails("invalid_argument", "keyspace", "delete", "default", "--yes")
	s.fails("invalid_argument", "keyspace", "delete", "system", "--yes")
	s.do(0, "keyspace", "delete", "orders", "--yes")
	s.fails("not_found", "kv", "get", "here", "--keyspace", "orders")
	if made := s.do(0, "keyspace", "create", "orders")[0]; made.num("keyspace_id") <= 6 {
		s.t.Errorf("made anew with an old id: %v", made)
	}
	if got := s.do(0, "kv", "get", "here", "--keyspace", "orders"); len(got) != 0 {
		s.t.Errorf("the new keyspace has a key of the old one: %v", got)
	}
	s.do(0, "keyspace", "delete", "orders", "--yes")
}

func shellCluster(s shell) {
	status := s.wants(s.do(0, "cluster", "status"), 1,
		"cluster_id nodes_alive nodes_total ranges ranges_below_target ranges_without_leader "+
			"oracle oracle_node_id revision revision_str node_id version uptime_ms rss_bytes heap_bytes disk_bytes "+
			"last_backup_ms upgrade problems")[0]
	// Earlier commands have left groups without subscribers.
	problems := slices.DeleteFunc(slices.Clone(status["problems"].([]any)), func(p any) bool {
		return strings.HasPrefix(p.(string), "group ")
	})
	if status.num("nodes_alive") != 3 || status.num("nodes_total") != 3 || status["oracle"] != "ready" ||
		len(problems) != 0 {
		s.t.Errorf("status %v", status)
	}
	if status.num("rss_bytes") == 0 || status.num("heap_bytes") == 0 || status.num("disk_bytes") == 0 ||
		status["cluster_id"] == "" {
		s.t.Errorf("status lacks numbers: %v", status)
	}
	leaders, replicas := int64(0), int64(0)
	for i, n := range s.wants(s.do(0, "cluster", "nodes"), 3, "node_id address peer state ranges replicas learners "+
		"leaders heads tails bytes free_bytes disk_used_percent alive locality version") {
		if n.num("node_id") != int64(i+1) || n["alive"] != true || s.At(n["address"].(string)) == nil {
			s.t.Errorf("node %v", n)
		}
		leaders, replicas = leaders+n.num("leaders"), replicas+n.num("replicas")
	}
	ranges := s.wants(s.do(0, "cluster", "ranges"), int(status.num("ranges")),
		"range_id keyspace topic start end span_epoch config_epoch state protocol replicas learners leader bytes "+
			"live_bytes old_bytes ops_per_s next_due_ms")
	if leaders != int64(len(ranges)) || replicas != 3*leaders {
		s.t.Errorf("%d leaders and %d replicas of %d ranges", leaders, replicas, len(ranges))
	}
	for _, r := range ranges {
		if len(r["replicas"].([]any)) != 3 || r["leader"] == nil || r["state"] != "up" || r["protocol"] != "raft" {
			s.t.Errorf("range %v", r)
		}
	}
	s.do(0, "topic", "create", "wide", "--partitions", "6")
	if wide := s.do(0, "cluster", "ranges", "--topic", "wide"); len(wide) != 3 || wide[0]["topic"] != "wide" {
		s.t.Errorf("ranges of a topic of six partitions: %v", wide)
	}
	if keyspace := s.do(0, "cluster", "ranges", "--keyspace", "default"); len(keyspace) != 1 {
		s.t.Errorf("ranges of the default keyspace: %v", keyspace)
	}
	s.fails("not_found", "cluster", "ranges", "--topic", "none")
	const routeFields = "start end keyspace topic range_id span_epoch leader leader_address replicas"
	s.wants(s.do(0, "cluster", "routing"), int(status.num("ranges"))+3, routeFields) // with those of the topic
	if own := s.wants(s.do(0, "cluster", "routing", "--keyspace", "default"), 1,
		routeFields)[0]; own["leader_address"] == "" {
		s.t.Errorf("got %v", own)
	}
	s.fails("not_found", "cluster", "routing", "--keyspace", "none")
	s.do(0, "keyspace", "create", "linked", "--protocol", "chain")
	const chainFields = "range_id keyspace topic epoch members term effective head tail target_replicas state " +
		"waiting_for"
	chain := s.wants(s.do(0, "cluster", "chains"), 1, chainFields)[0]
	s.wants(s.do(0, "cluster", "chains", fmt.Sprint(chain.num("range_id")), "--node", "1"), 1, chainFields)
	for i, x := range chain["members"].([]any) {
		m := object(x.(map[string]any))
		s.wants([]object{m}, 1, "node_id replica_id role position epoch active last saved commit applied dirty "+
			"lag_bytes lease_ms writes_share why")
		if m.num("position") != int64(i+1) || m["role"] != "serving" {
			s.t.Errorf("member %v", m)
		}
	}
	path, order := chain["members"].([]any), []string{"cluster", "chain", "reorder", fmt.Sprint(chain.num("range_id"))}
	for i := range path {
		order = append(order, fmt.Sprint(object(path[len(path)-1-i].(map[string]any)).num("node_id")))
	}
	s.wants(s.do(0, order...), 1, "range_id epoch members")
	if now := s.do(0, "cluster", "chains")[0]; now["head"] != chain["tail"] || now["tail"] != chain["head"] {
		s.t.Errorf("%v became %v", chain, now)
	}
	s.fails("invalid_argument", order[:len(order)-1]...)
	s.fails("invalid_argument", "cluster", "chains", "1")
	s.fails("not_found", "cluster", "chains", "999")
	s.fails("not_found", "cluster", "chains", "--keyspace", "none")
	s.fails("not_found", "cluster", "chains", "--topic", "none")
	s.do(0, "keyspace", "delete", "linked", "--yes")
	again := s.wants(s.do(0, "init"), 1, "cluster_id node_id")[0]
	if again["cluster_id"] != status["cluster_id"] {
		s.t.Errorf("init again: %v", again)
	}
}

var (
	demoChain     = regexp.MustCompile(`is a chain of the nodes \[([\d ]+)\]`)
	demoCleanRead = regexp.MustCompile(`node (\d+) returns tea = 3.50 .*\(read path: clean\)`)
)

// TestDemo checks that "almanac demo" succeeds, and that each replica of its chain serves a read.
func TestDemo(t *testing.T) {
	t.Parallel()
	tier.NeedProcesses(t)
	for _, test := range []struct {
		args     []string
		replicas int
	}{
		{[]string{"demo", "--exit"}, 3},
		{[]string{"demo", "--exit", "--secure", "--nodes", "1"}, 1},
	} {
		args := test.args
		// The demo's nodes must not try to join the cluster that the user's environment names.
		a := run(t, 3*time.Minute, "", "env", append([]string{"ALMANAC_JOIN=127.0.0.1:1", binary}, args...)...)
		if a.code != 0 || !strings.Contains(a.out, "order-1002: refunded") {
			t.Fatalf("%v: exit %d after %v\n%s%s", args, a.code, a.took, a.out, a.err)
		}
		var readers []string
		for _, read := range demoCleanRead.FindAllStringSubmatch(a.out, -1) {
			readers = append(readers, read[1])
		}
		chain := demoChain.FindStringSubmatch(a.out)
		if chain == nil || len(readers) != test.replicas || strings.Join(readers, " ") != chain[1] {
			t.Errorf("%v: the nodes %v served reads, want all %d of the chain:\n%s", args, readers, test.replicas, a.out)
		}
		t.Logf("%v took %v", args, a.took.Round(time.Millisecond))
	}
}
