package lint

import (
	"flag"
	"fmt"
	"regexp"
	"strings"
	"testing"
)

var rewrite = flag.Bool("rewrite", false, "regenerate the parts of the documents that are derived from the code")

// limits holds the rows of the table in docs/reference/limits.md. [dir.Name] is replaced by the
// value of that constant, and [bytes dir.Name] by the value formatted as a size.
var limits = [][2]string{
	{"request size", "A request and its response may together use 3/32 of the node's memory budget (--memory). " +
		"No setting that limits a size can be raised above [bytes internal/server/node.maxBatchBytes]. " +
		"Each nested message, such as an event or a header, counts as " +
		"[internal/network/admission.decodedMessageBytes] bytes. On a stream, the nested messages of one " +
		"request may use [bytes internal/network/admission.minStreamDecodeBytes] even on a small node."},
	{"transaction", "[internal/statemachine/mvcc.MaxOps] comparisons and operations in total, nested at most " +
		"[internal/statemachine/mvcc.MaxDepth] levels deep. The etcd API allows only " +
		"[internal/gateway/etcd.MaxTxnOps] operations."},
	{"transaction over several ranges", "A transaction can write at most [internal/statemachine/mvcc.MaxOps] " +
		"keys in total. It can write to at most [internal/route/txn.MaxRanges] ranges."},
	{"gRPC response", "Normally 4 MiB. A response exceeds that size only if a single key or event does. To " +
		"receive such a response, raise your gRPC client's maximum receive size. The Go client already accepts " +
		"[bytes client.maxReceiveBytes]."},
	{"headers per event", "[internal/statemachine/timeline.MaxHeaders]"},
	{"message ID, ordering key", "[bytes internal/statemachine/timeline.MaxMessageID] each."},
	{"schedule", "[bytes internal/statemachine/timeline.MaxScheduleBytes] for its name, rule, headers and payload, " +
		"and one run per second. A cron rule can have [bytes internal/statemachine/recur.maxCronBytes], and an " +
		"interval can be up to 10 years."},
	{"push delivery", "[internal/gateway/push.maxInFlight] requests in flight per consumer group, and fewer if its " +
		"events together exceed 1/512 of the node's memory budget. On each node, the requests with events of up to " +
		"[bytes internal/gateway/push.maxSmallBytes] share 1/128 of the budget, and so do those with larger events. " +
		"Retries and other requests to failing targets have two separate shares of 1/512. " +
		"A slow target can delay other groups that use the same share. A URL can have " +
		"[bytes internal/gateway/push.maxURLBytes]."},
	{"watch", "[internal/route/watch.MaxWatches] watches per stream. Each watch takes about 1.3 KiB of the " +
		"[memory share](../operating/sizing.md#memory) `watches`, and [internal/route/watch.partBytes] bytes for " +
		"each further range. Without fragments, a revision can have [bytes internal/route/watch.MaxRevisionBytes]."},
	{"lease", "A time to live of [internal/statemachine/lease.MinTTL] s to [internal/statemachine/lease.MaxTTL] s. " +
		"A shorter one is raised. Each lease takes [internal/cluster/replica.leaseTimerBytes] bytes of the share " +
		"`watches` on each of its replicas."},
	{"partitions per topic", "[internal/statemachine/catalogue.MaxPartitions]. The default is 8, and the number " +
		"cannot change after the topic is created."},
	{"deliveries in flight per subscriber", "10,000"},
	{"length of a name", "[internal/statemachine/catalogue.MaxNameLength] bytes."},
	{"keyspaces", "[internal/statemachine/catalogue.MaxKeyspaces]"},
	{"replicas per range", "1, 3 or 5 with Raft; 1 to 9 with [chain replication](../operating/chain-replication.md)."},
	{"uncommitted writes in a chain", "64 MiB per range."},
	{"node locality", "[internal/statemachine/catalogue.MaxLabels] labels, such as `region=eu`. Each label can " +
		"have up to [internal/statemachine/catalogue.MaxLabelLength] bytes."},
	{"client connection", "1,024 concurrent calls, and 64 KiB of headers. A connection may have one open " +
		"streaming call for every 4 MiB of the node's memory budget (--memory), and as many watch streams again, " +
		"up to 512. The node closes a new connection " +
		"that sends nothing for 5 s. A node at its connection limit closes idle new connections sooner."},
	{"cluster size", "Almanac is designed for 1,000 nodes, 20,000 replicas per node and 1,000,000 ranges. " +
		"The target of 1,000 nodes is an [extrapolation](benchmarks.md#scalability): we have not run a cluster " +
		"of even 100 nodes."},
}

// TestOperatingTables checks that the manual's tables of limits and alerts match the code.
func TestOperatingTables(t *testing.T) {
	for name, tables := range map[string]map[string]string{
		"docs/reference/limits.md":     {"Fixed limits": limitsTable(t)},
		"docs/operating/monitoring.md": {"Alerts": alertsTable(t)},
	} {
		if err := SyncTables("../../../"+name, tables, *rewrite); err != nil {
			t.Errorf("%v; run\ngo test ./internal/test/lint -run TestOperatingTables -rewrite", err)
		}
	}
}

var constantName = regexp.MustCompile(`\[(bytes )?([a-z/]+)\.(\w+)\]`)

func limitsTable(t *testing.T) string {
	tree := source(t)
	table := "| item | limit |\n|---|---|\n"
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

// grouped formats a number with thousands separators.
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
