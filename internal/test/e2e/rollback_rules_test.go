//go:build e2e

package e2e

import (
	"fmt"
	"strings"
)

// followsRulesOfItsLevel makes the calls whose stored effects change with feature level 10. Before
// the finalization, they must have the effects that the last release can read and replay.
func (u *upgrading) followsRulesOfItsLevel() {
	u.t.Helper()
	u.rounds++
	topic := fmt.Sprint("rules-", u.rounds)
	expect := func(command, before, after string) {
		u.t.Helper()
		want := before
		if u.finalized {
			want = after
		}
		a := u.cli(strings.Fields(strings.ReplaceAll(command, "TOPIC", topic) + " -o json")...)
		if !strings.Contains(a.out+a.err, want) {
			u.t.Errorf("%q does not print %s: %+v", command, want, a)
		}
	}
	const published, duplicate, replaced = `"published"`, `"duplicate"`, `"replaced"`
	u.mustRun("topic", "create", topic, "--partitions", "1")
	u.mustRun("group", "create", topic, "--group", "g", "--ordered", "--max-attempts", "1")

	expect("event publish TOPIC x --id report --key ann --in 1h", published, published)
	expect("event publish TOPIC x --id report --key bob --in 1h", duplicate, published)
	u.mustRun("event", "cancel", topic, "--id", "report", "--key", "ann")
	expect("event publish TOPIC x --id report --key ann --in 1h", duplicate, published)

	expect("event publish TOPIC old --id sync --key k", published, published)
	expect("event publish TOPIC new --id sync --key k --replace", published, replaced)

	u.mustRun("event", "subscribe", topic, "--group", "g", "--nack", "--count", "1")
	expect("group describe TOPIC --group g", `"blocked_keys":0`, `"blocked_keys":1`)

	const noRecords = `"next_ms":0}]}`
	u.mustRun("event", "publish", topic, "x", "--id", "next", "--key", "k")
	expect("event get TOPIC --id next --key k", noRecords, `"wait_reason":"dead_key"`)
	expect("event get TOPIC --id sync --key k", noRecords, `"attempts":[{"outcome":"failed"`)
	expect("event count TOPIC --group g --state pending,ready,running,dead", `"count":3`, `"count":4`)
}
