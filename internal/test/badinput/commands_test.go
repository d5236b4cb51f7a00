//go:build e2e

package badinput

import (
	"context"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// Exit codes.
const (
	exitError = 1
	exitUsage = 2
)

func TestInvalidCommandsAreRejected(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := single(t)
	s.ok(t, "topic", "create", "t")
	long := strings.Repeat("k", 4<<10+1)
	for _, test := range []struct {
		name   string
		code   int
		reason string
		says   string
		in     string
		args   string // separated by |
	}{
		{"publish to no topic", exitError, "not_found", "almanac topic create nope", "", "event|publish|nope|x"},
		{"subscribe to no topic", exitError, "not_found", "almanac topic create nope", "",
			"event|subscribe|nope|--group|g|--timeout|5s"},
		{"describe no topic", exitError, "not_found", `topic "nope"`, "", "topic|describe|nope"},
		{"delete no topic", exitError, "not_found", `topic "nope"`, "", "topic|delete|nope"},
		{"topic exists", exitError, "already_exists", "--if-not-exists", "", "topic|create|t"},
		{"topic without a name", exitError, "invalid_argument", "empty", "", "topic|create|"},
		{"topic with a slash", exitError, "invalid_argument", "slash", "", "topic|create|a/b"},
		{"topic with a bell", exitError, "invalid_argument", "unprintable", "", "topic|create|a\a"},
		{"topic with a long name", exitError, "invalid_argument", "255", "",
			"topic|create|" + strings.Repeat("n", 256)},
		{"group with a slash", exitError, "invalid_argument", "slash", "",
			"event|subscribe|t|--group|a/b|--timeout|5s"},
		{"no partitions", exitUsage, "usage", "--partitions", "", "topic|create|u|--partitions|0"},
		{"a negative age", exitUsage, "usage", "--older-than", "", "dlq|purge|t|--group|g|--older-than|-1h"},
		{"too many partitions", exitError, "invalid_argument", "4096", "", "topic|create|u|--partitions|4097"},
		{"too many replicas", exitError, "invalid_argument", "1 nodes are alive", "", "topic|create|u|--replicas|2"},
		{"negative retention", exitUsage, "usage", "--retention", "", "topic|create|u|--retention|-1s"},

		{"hard retention of nothing", exitError, "invalid_argument", "retention_ms", "",
			"topic|create|u|--retention-hard"},
		{"nobody's dead letters", exitError, "invalid_argument", "dead letters", "",
			"group|create|t|--group|g|--dead-retention|-1s"},

		{"no label", exitError, "invalid_argument", "KEY=VALUE", "", "topic|create|u|--in|eu"},
		{"nobody in the zone", exitError, "invalid_argument", "that locality needs 1 more live nodes", "",
			"keyspace|create|u|--in|zone=a"},
		{"nobody to lead in the zone", exitError, "invalid_argument", "cannot place leaders in zone=a", "",
			"topic|alter|t|--leaders-in|zone=a"},
		{"nothing to alter", exitUsage, "usage", "--leaders-in", "", "topic|alter|t"},

		{"long key", exitError, "too_large", "4096", "", "kv|put|" + long + "|v"},
		{"long key read", exitError, "too_large", "4096", "", "kv|get|" + long},
		{"empty key", exitUsage, "usage", "key", "", "kv|put||v"},
		{"future revision", exitError, "future_revision", "9223372036854775807", "",
			"kv|get|k|--rev|9223372036854775807"},
		{"no revision", exitUsage, "usage", "--rev", "", "kv|get|k|--rev|x"},

		{"dedup window of years", exitError, "invalid_argument", "365 days", "",
			"topic|create|u|--dedup-window|10000h"},
		{"negative horizon", exitUsage, "usage", "--max-horizon", "", "topic|alter|t|--max-horizon|-1s"},
		{"replace without an id", exitError, "invalid_argument", "message_id", "", "event|publish|t|x|--replace"},
		{"expect without a key", exitError, "invalid_argument", "ordering_key", "", "event|publish|t|x|--expect|3"},
		{"expect without a key index", exitError, "invalid_argument", "key_index", "",
			"event|publish|t|x|--key|k|--expect|-1"},
		{"expect and replace", exitError, "invalid_argument", "mutually exclusive", "",
			"event|publish|t|x|--key|k|--id|i|--expect|-1|--replace"},
		{"atomic in several partitions", exitError, "invalid_argument", "same ordering key", "",
			"event|publish|t|x|--id|i|--count|9|--atomic"},
		{"too many atomic events", exitError, "too_large", "1000", "", "event|publish|t|x|--count|1001|--atomic"},
		{"lines that are no events", exitUsage, "usage", "line 2", "\nx\n", "event|publish|t|--file|-"},
		{"a line that is no event after one that is", exitError, "invalid_argument", "--from-line 2", "{}\nx\n",
			"event|publish|t|--file|-"},

		{"large payload", exitError, "too_large", "4194304", strings.Repeat("p", 4<<20+1), "event|publish|t|-"},
		{"far due time", exitError, "invalid_argument", "100 years", "", "event|publish|t|x|--at|99999999999999"},
		{"due time in nanoseconds", exitError, "invalid_argument", "nanoseconds", "",
			"event|publish|t|x|--at|1795226232467000000"},
		{"far delay", exitError, "invalid_argument", "100 years", "", "event|publish|t|x|--in|900000h"},
		{"due before 1970", exitUsage, "usage", "before 1970", "", "event|publish|t|x|--at|-5"},
		{"due in 1066", exitUsage, "usage", "before 1970", "", "event|publish|t|x|--at|1066-10-14T09:00:00Z"},
		{"garbage time", exitUsage, "usage", "RFC 3339", "", "event|publish|t|x|--at|tomorrow"},
		{"time too long", exitUsage, "usage", "RFC 3339", "", "event|publish|t|x|--at|99999999999999999999"},
		{"negative delay", exitUsage, "usage", "--in", "", "event|publish|t|x|--in|-5s"},
		{"garbage delay", exitUsage, "usage", "--in", "", "event|publish|t|x|--in|soon"},
		{"two times", exitUsage, "usage", "cannot be combined", "", "event|publish|t|x|--in|5s|--at|1"},
		{"long message id", exitError, "too_large", "hash", "", "event|publish|t|x|--id|" + strings.Repeat("i", 1<<16)},
		{"long ordering key", exitError, "too_large", "hash", "",
			"event|publish|t|x|--key|" + strings.Repeat("i", 1<<16)},
		{"no group", exitUsage, "usage", "--group", "", "event|subscribe|t"},
		{"no events", exitUsage, "usage", "--count", "", "event|publish|t|x|--count|0"},

		{"unknown command", exitUsage, "usage", "frobnicate", "", "frobnicate"},
		{"unknown flag", exitUsage, "usage", "--frobnicate", "", "kv|get|k|--frobnicate"},
		{"missing argument", exitUsage, "usage", "arg", "", "kv|get"},
		{"negative timeout", exitUsage, "usage", "--request-timeout", "", "kv|get|k|--request-timeout|-1s"},
		{"odd endpoint", exitError, "invalid_argument", "host:port", "", "kv|get|k|--endpoints|here:there"},
		{"port too high", exitError, "invalid_argument", "65535", "", "kv|get|k|--endpoints|127.0.0.1:99999"},
		{"nobody there", exitError, "unavailable", "--endpoints", "",
			"kv|get|k|--request-timeout|1s|--endpoints|127.0.0.1:1"},
	} {
		t.Run(test.name, func(t *testing.T) {
			s.refused(t, test.code, test.reason, test.says, test.in, strings.Split(test.args, "|")...)
		})
	}
	unharmed(t, n, s)
}

func TestInvalidStartIsRejected(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := single(t)
	dir := t.TempDir()
	for _, test := range []struct {
		name   string
		code   int
		reason string
		says   string
		args   string
	}{
		{"no directory", exitUsage, "usage", "--data-dir", "--data-dir|"},
		{"client port in use", exitError, "unavailable", "--listen", "--data-dir|" + dir + "/a|--listen|" + n.Address},
		{"peer port in use", exitError, "unavailable", "--peer",
			"--data-dir|" + dir + "/a|--listen|127.0.0.1:0|--peer|" + n.Peer},
		{"HTTP port in use", exitError, "unavailable", "--http",
			"--data-dir|" + dir + "/a|--listen|127.0.0.1:0|--peer|127.0.0.1:0|--http|" + n.HTTP},
		{"directory in use", exitError, "unavailable", n.Dir,
			"--data-dir|" + n.Dir + "|--listen|127.0.0.1:0|--peer|127.0.0.1:0|--http|127.0.0.1:0"},
		{"little memory", exitUsage, "usage", "--memory", "--data-dir|" + dir + "/a|--memory|1MiB"},
		{"many groups", exitUsage, "usage", "--metrics-groups", "--data-dir|" + dir + "/a|--metrics-groups|10001"},
		{"peers over nothing", exitUsage, "usage", "use tcp, grpc or http",
			"--data-dir|" + dir + "/a|--peer-transport|udp"},
		{"fine timers", exitUsage, "usage", "from 1ms to 1s", "--data-dir|" + dir + "/a|--timer-resolution|0"},
		{"uneven timers", exitUsage, "usage", "whole number of milliseconds",
			"--data-dir|" + dir + "/a|--timer-resolution|1500us"},
		{"coarse timers", exitUsage, "usage", "--timer-resolution",
			"--data-dir|" + dir + "/a|--timer-resolution|1001ms"},
		{"garbage memory", exitUsage, "usage", "512MiB", "--data-dir|" + dir + "/a|--memory|plenty"},
		{"no number for memory", exitUsage, "usage", "--memory", "--data-dir|" + dir + "/a|--memory|NaN"},
		{"not loopback", exitError, "invalid_argument", "--insecure",
			"--data-dir|" + dir + "/a|--listen|0.0.0.0:0|--join|127.0.0.1:1"},
		{"half an API", exitUsage, "usage", "--http-api", "--data-dir|" + dir + "/a|--http-api=perhaps"},
		{"garbage address", exitUsage, "usage", "HOST:PORT", "--data-dir|" + dir + "/a|--listen|7400"},
		{"garbage level", exitUsage, "usage", "--log-level", "--data-dir|" + dir + "/a|--log-level|loud"},
		{"garbage locality", exitUsage, "usage", "region=eu", "--data-dir|" + dir + "/a|--locality|eu"},
		{"no such file", exitUsage, "usage", "nope.yaml", "--config|nope.yaml"},
		{"an argument", exitUsage, "usage", "extra", "--data-dir|" + dir + "/a|extra"},
	} {
		t.Run(test.name, func(t *testing.T) {
			args := []string{"start"}
			if test.args != "" {
				args = append(args, strings.Split(test.args, "|")...)
			}
			s.refused(t, test.code, test.reason, test.says, "", args...)
		})
	}
	unharmed(t, n, s)
}

func TestTooFewOpenFilesAreRejected(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	path, err := binary()
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	out, err := exec.CommandContext(ctx, "sh", "-c", `ulimit -n 150 && exec "$@"`, "sh", path, "start",
		"--data-dir", t.TempDir(), "--listen", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--http", "127.0.0.1:0",
	).CombinedOutput()
	if err == nil || !strings.Contains(string(out), "ulimit -n") {
		t.Errorf("%v: %s", err, out)
	}
}

func TestInvalidClusterChangesAreRejected(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := single(t)
	s.ok(t, "topic", "create", "t", "--partitions", "2")
	s.ok(t, "cluster", "split", "m")
	for _, test := range []struct{ name, reason, says, args string }{
		{"split at the start of a range", "invalid_argument", "already starts at this key", "split|m"},
		{"split at the first partition", "invalid_argument", "already starts at this key",
			"split|--topic|t|--partition|0"},
		{"split at no partition", "invalid_argument", "has no partition 2", "split|--topic|t|--partition|2"},
		{"split the system range", "invalid_argument", "reserved for Almanac's internal catalogue",
			"split|x|--keyspace|system"},
		{"split no keyspace", "not_found", "almanac keyspace create nope", "split|x|--keyspace|nope"},
		{"move to where it is", "invalid_argument", "already has a replica on node 1", "move|2|--from|1|--to|1"},
		{"move from nowhere", "invalid_argument", "has no replica on node 9", "move|2|--from|9|--to|1"},
		{"move to nowhere", "not_found", "no node 9", "move|2|--from|1|--to|9"},
		{"move no range", "not_found", "no range 99", "move|99|--from|1|--to|1"},
		{"lead from nowhere", "not_found", "no node 9", "transfer-leader|2|9"},
		{"drain the only node", "invalid_argument", "start 1 more nodes with --join", "drain|1"},
		{"drain its leaders", "invalid_argument", "no other node can lead", "drain|1|--leaders"},
		{"drain no node", "not_found", "no node 9", "drain|9"},
		{"remove a living node", "invalid_argument", "drain it first", "remove|1"},
		{"remove no node", "not_found", "no node 9", "remove|9"},
		{"cancel no operator", "not_found", "no operator 7", "operators|cancel|7"},
		{"set nothing", "not_found", "use one of balance, cronos-partitions, cronos-send-batches", "set|nope|1"},
		{"set it too low", "invalid_argument", "from 8 to 1024", "set|split-size|1"},
	} {
		t.Run(test.name, func(t *testing.T) {
			s.refused(t, exitError, test.reason, test.says, "",
				append([]string{"cluster"}, strings.Split(test.args, "|")...)...)
		})
	}
	for _, test := range []struct{ name, reason, says, args string }{
		{"two replicas", "invalid_argument", "use 1, 3 or 5", "create|u|--replicas|2"},
		{"ten replicas of a chain", "invalid_argument", "use 1 to 9", "create|u|--protocol|chain|--replicas|10"},
		{"more replicas than nodes", "invalid_argument", "1 nodes are alive", "create|u|--replicas|3"},
		{"small ranges", "invalid_argument", "", "create|u|--split-size|1MiB"},
		{"keyspace exists", "already_exists", "--if-not-exists", "create|default"},
		{"delete the default", "invalid_argument", "etcd's clients use it", "delete|default"},
		{"delete the catalogue", "invalid_argument", "it holds the catalogue", "delete|system"},
		{"delete nothing", "not_found", "does not exist", "delete|nope"},
	} {
		t.Run(test.name, func(t *testing.T) {
			s.refused(t, exitError, test.reason, test.says, "",
				append([]string{"keyspace"}, strings.Split(test.args, "|")...)...)
		})
	}
	unharmed(t, n, s)
}

// Before the cluster is bootstrapped, every command fails with an error that names the command that
// bootstraps it.
func TestCommandsSuggestInitBeforeBootstrap(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	c := processes(t, 2)
	n := c.Nodes[0]
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	poll.True(t, "the node answers", n.AcceptsConnections)
	s := shell{n.Address}
	command := "almanac init --endpoints " + n.Address
	var all sync.WaitGroup // at once, because each tries until its time is over
	for _, args := range []string{
		"kv|get|k", "kv|put|k|v", "kv|del|k", "topic|create|t", "topic|list", "topic|describe|t", "topic|delete|t",
		"event|publish|t|x", "event|subscribe|t|--group|g", "cluster|nodes", "cluster|ranges",
	} {
		all.Go(func() {
			o, err := s.try(t, "", append(strings.Split(args, "|"), "--request-timeout", "10s")...)
			if err != nil || o.code == 0 || !strings.Contains(o.Remedy, command) {
				t.Errorf("%s: exit %d: %s (%v)", args, o.code, o.stderr, err)
			}
		})
	}
	all.Wait()
	if out := s.ok(t, "cluster", "status"); !strings.Contains(out, command) {
		t.Errorf("cluster status: %s", out)
	}
	if log := n.LogTail(1 << 16); !strings.Contains(log, command) {
		t.Errorf("the log does not say to run %s: %s", command, log)
	}
	// There is no other node, and init says so.
	s.refused(t, exitError, "unavailable", "start the", "", "init", "--request-timeout", "10s")
}
