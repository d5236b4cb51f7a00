package lint

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
)

var rewrite = flag.Bool("rewrite", false, "regenerate the parts of the documents that are derived from the code")

// limits lists the constants whose values each row of docs/reference/limits.md must state. The
// prefix "bytes" means that the value is written as a size.
var limits = map[string][]string{
	"request size": {
		"bytes internal/server/node.maxBatchBytes",
		"internal/network/admission.decodedMessageBytes",
		"bytes internal/network/admission.minStreamDecodeBytes",
	},
	"transaction": {
		"internal/statemachine/mvcc.MaxOps",
		"internal/statemachine/mvcc.MaxDepth",
		"internal/gateway/etcd.MaxTxnOps",
	},
	"transaction over several ranges": {"internal/statemachine/mvcc.MaxOps", "internal/route/txn.MaxRanges"},
	"gRPC response":                   {"bytes client/internal/transport.maxReceiveBytes"},
	"headers per event":               {"internal/statemachine/timeline.MaxHeaders"},
	"message ID, ordering key":        {"bytes internal/statemachine/timeline.MaxMessageID"},
	"schedule": {
		"bytes internal/statemachine/timeline.MaxScheduleBytes",
		"bytes internal/statemachine/recur.maxCronBytes",
	},
	"push delivery": {
		"internal/gateway/push.maxInFlight",
		"bytes internal/gateway/push.maxSmallBytes",
		"bytes internal/gateway/push.maxURLBytes",
	},
	"watch": {
		"internal/route/watch.MaxWatches",
		"internal/route/watch.partBytes",
		"bytes internal/route/watch.MaxRevisionBytes",
	},
	"lease": {
		"internal/statemachine/lease.MinTTL",
		"internal/statemachine/lease.MaxTTL",
		"internal/cluster/replica.leaseTimerBytes",
	},
	"partitions per topic": {"internal/statemachine/catalogue.MaxPartitions"},
	"length of a name":     {"internal/statemachine/catalogue.MaxNameLength"},
	"keyspaces":            {"internal/statemachine/catalogue.MaxKeyspaces"},
	"node locality": {
		"internal/statemachine/catalogue.MaxLabels",
		"internal/statemachine/catalogue.MaxLabelLength",
	},
}

func TestLimitsMatchTheCode(t *testing.T) {
	page, err := os.ReadFile("../../../docs/reference/limits.md")
	if err != nil {
		t.Fatal(err)
	}
	for item, constants := range limits {
		_, row, _ := strings.Cut(string(page), "\n| "+item+" |")
		row, _, _ = strings.Cut(row, "\n")
		for _, c := range constants {
			name, isSize := strings.CutPrefix(c, "bytes ")
			dir, name, _ := strings.Cut(name, ".")
			n, err := source(t).Constant(dir, name)
			want := grouped(n)
			if isSize {
				want = size(n)
			}
			if err != nil || !regexp.MustCompile(` `+want+`[,.]? `).MatchString(row) {
				t.Errorf("the limit %q does not state %s, the value of %s: %v", item, want, c, err)
			}
		}
	}
}

func TestAlertsTableMatchesTheRules(t *testing.T) {
	tables := map[string]string{"Alerts": alertsTable(t)}
	if err := SyncTables("../../../docs/operating/monitoring.md", tables, *rewrite); err != nil {
		t.Errorf("%v; run\ngo test ./internal/test/lint -run TestAlertsTable -rewrite", err)
	}
}

// grouped formats a number with thousands separators.
func grouped(n int64) string {
	if n < 1000 {
		return fmt.Sprint(n)
	}
	return fmt.Sprintf("%s,%03d", grouped(n/1000), n%1000)
}

func size(n int64) string {
	for unit := range strings.FieldsSeq("B KiB MiB GiB") {
		if n%1024 != 0 {
			return fmt.Sprintf("%d %s", n, unit)
		}
		n /= 1024
	}
	return fmt.Sprintf("%d TiB", n)
}
