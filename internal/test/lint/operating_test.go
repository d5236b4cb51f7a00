package lint

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/server/config"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

var rewrite = flag.Bool("rewrite", false, "write the tables of docs/operating/deployment.md anew")

// limits are what no setting changes. [dir.Name] stands for a constant, and [bytes dir.Name] for
// one that is a size.
var limits = [][2]string{
	{"a request",
		"3/32 of --memory, with its answer. The settings in bytes go up to [bytes internal/server/node.maxBatchBytes]"},
	{"a transaction", "[internal/statemachine/mvcc.MaxOps] compares and operations, nested " +
		"[internal/statemachine/mvcc.MaxDepth] deep; over etcd's API [internal/gateway/etcd.MaxTxnOps] operations. " +
		"One over several ranges writes at most [internal/statemachine/mvcc.MaxOps] keys in " +
		"[internal/route/txn.MaxRanges] ranges"},
	{"an answer over gRPC", "4 MiB, unless a single key or event is larger; then raise what your client receives. " +
		"The Go client takes [bytes client.maxReceiveBytes]"},
	{"an event", "[internal/statemachine/timeline.MaxHeaders] headers; message id and ordering key [bytes " +
		"internal/statemachine/timeline.MaxMessageID] each"},
	{"a topic", "[internal/statemachine/catalogue.MaxPartitions] partitions, 8 by default, fixed for its life"},
	{"a subscriber", "10,000 deliveries under way"},
	{"a name", "[internal/statemachine/catalogue.MaxNameLength] bytes"},
	{"keyspaces", "[internal/statemachine/catalogue.MaxKeyspaces]"},
	{"replicas of a range", "1, 3 or 5; of a [chain](CHAIN.md) 1 to 9"},
	{"writes that a chain has not committed", "64 MiB of a range"},
	{"a locality",
		"[internal/statemachine/catalogue.MaxLabels] labels of [internal/statemachine/catalogue.MaxLabelLength] bytes"},
	{"a connection", "1,024 streams, and headers of 64 KiB. A node closes one that has sent nothing for 5 s, and " +
		"sooner if another needs the place"},
	{"a cluster", "designed for 1,000 nodes, 20,000 replicas on each, and 1,000,000 ranges. " +
		"The number of nodes is an [extrapolation](SCALE.md#how-far-a-cluster-grows): we have not run a cluster of " +
		"even 100 nodes"},
}

// TestOperatingTables checks that the tables of settings and limits are what the code says.
func TestOperatingTables(t *testing.T) {
	const name = "docs/operating/deployment.md"
	page := document(t, name)
	want := page
	for _, x := range []struct{ heading, table string }{
		{"Settings of a node", nodeSettings()}, {"Settings of the cluster", clusterSettings(t)},
		{"Limits", limitsTable(t)},
	} {
		var err error
		if want, err = InsertTable(want, x.heading, x.table); err != nil {
			t.Fatal(err)
		}
	}
	if *rewrite {
		if err := os.WriteFile("../../../"+name, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if page != want {
		t.Errorf("%s is not what the code says; run\ngo test ./internal/test/lint -run TestOperatingTables -rewrite",
			name)
	}
}

func nodeSettings() string {
	table := "| flag | default | meaning |\n|---|---|---|\n"
	flags := pflag.NewFlagSet("start", pflag.ContinueOnError)
	config.Flags(flags)
	flags.VisitAll(func(f *pflag.Flag) {
		value := "`" + f.DefValue + "`"
		if f.DefValue == "" || f.DefValue == "[]" {
			value = "–"
		}
		table += Row("--"+f.Name, value, f.Usage)
	})
	return table
}

func clusterSettings(t *testing.T) string {
	tree := source(t)
	number := func(dir, name string) int64 {
		n, err := tree.Constant(dir, name)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	flags := pflag.NewFlagSet("start", pflag.ContinueOnError)
	config.Flags(flags)
	silence, err := time.ParseDuration(flags.Lookup("down-after").DefValue)
	if err != nil {
		t.Fatal(err)
	}
	defaults := allocator.Settings{
		DownAfter: silence, Split: uint64(number("internal/statemachine/catalogue", "DefaultSplitBytes")),
		Arrivals:  int(number("internal/cluster/placement", "arrivals")),
		Snapshots: uint64(number("internal/cluster/placement", "snapshotRate")),
	}
	table := "| name | default | meaning |\n|---|---|---|\n"
	for _, s := range defaults.List(defaults) {
		table += Row("`"+s.Name+"`", "`"+s.Default+"`", s.Meaning)
	}
	return table
}

var constantName = regexp.MustCompile(`\[(bytes )?([a-z/]+)\.(\w+)\]`)

func limitsTable(t *testing.T) string {
	tree := source(t)
	table := "| what | limit |\n|---|---|\n"
	for _, l := range limits {
		table += Row(l[0], constantName.ReplaceAllStringFunc(l[1], func(name string) string {
			m := constantName.FindStringSubmatch(name)
			n, err := tree.Constant(m[2], m[3])
			if err != nil {
				t.Error(err)
			}
			if m[1] == "" {
				return grouped(n)
			}
			return size(n)
		}))
	}
	return table
}

// grouped writes a number with commas.
func grouped(n int64) string {
	if n < 1000 {
		return fmt.Sprint(n)
	}
	return fmt.Sprintf("%s,%03d", grouped(n/1000), n%1000)
}

func size(n int64) string {
	for _, unit := range strings.Fields("B KiB MiB GiB") {
		if n%1024 != 0 {
			return fmt.Sprintf("%d %s", n, unit)
		}
		n /= 1024
	}
	return fmt.Sprintf("%d TiB", n)
}
