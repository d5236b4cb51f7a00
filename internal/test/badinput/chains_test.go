//go:build e2e

package badinput

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/test/tier"
)

// Chain commands that cannot be carried out are rejected and change nothing.
func TestInvalidChainCommandsAreRejected(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := single(t)
	s.ok(t, "keyspace", "create", "linked", "--protocol", "chain")
	var chain struct {
		Range int `json:"range_id"`
		Epoch int
	}
	look := func() {
		t.Helper()
		if err := json.Unmarshal([]byte(s.ok(t, "cluster", "chains", "-o", "json")), &chain); err != nil {
			t.Fatal(err)
		}
	}
	look()
	before := chain
	for _, test := range []struct{ name, reason, says, args string }{
		{"order without the head", "invalid_argument", "node 9 is not in the chain's write path", "reorder|RANGE|9"},
		{"order with a node twice", "invalid_argument", "listed twice", "reorder|RANGE|1|1"},
		{"order of a range with raft", "invalid_argument", "replication protocol is raft", "reorder|2|1"},
		{"order of no range", "not_found", "no range 99", "reorder|99|1"},
		{"add what is there", "invalid_argument", "already has a replica on node 1", "add|RANGE|1"},
		{"add an unknown node", "not_found", "no node 9", "add|RANGE|9"},
		{"add beyond the end", "invalid_argument", "at position 5: the chain is too short", "add|RANGE|9|--at|5"},
		{"add to a range with raft", "invalid_argument", "replication protocol is raft", "add|2|1"},
		{"remove the last with all data", "invalid_argument", "no other reachable node is known to have all data",
			"remove|RANGE|1"},
		{"remove what is not there", "invalid_argument", "no replica on node 9", "remove|RANGE|9"},
		{"remove from a range with raft", "invalid_argument", "replication protocol is raft", "remove|2|1"},
		{"recover what is well", "invalid_argument", "has all data", "recover|RANGE|--from|1|--accept-data-loss"},
		{"recover from nowhere", "invalid_argument", "no replica on node 9",
			"recover|RANGE|--from|9|--accept-data-loss"},
		{"recover a range with raft", "invalid_argument", "replication protocol is raft",
			"recover|2|--from|1|--accept-data-loss"},
		{"discard what is in use", "invalid_argument", "discard only orphans", "discard|RANGE|1|--accept-data-loss"},
		{"discard from a range with raft", "invalid_argument", "replication protocol is raft",
			"discard|2|1|--accept-data-loss"},
		{"discard nothing", "invalid_argument", "no replica on node 9", "discard|RANGE|9|--accept-data-loss"},
	} {
		t.Run(test.name, func(t *testing.T) {
			args := strings.Split(strings.Replace(test.args, "RANGE", fmt.Sprint(chain.Range), 1), "|")
			s.refused(t, exitError, test.reason, test.says, "", append([]string{"cluster", "chain"}, args...)...)
		})
	}
	s.refused(t, exitUsage, "usage", "--from is missing", "", "cluster", "chain", "recover", "3")
	s.refused(t, exitError, "invalid_argument", "chain reorder", "", "cluster", "transfer-leader",
		fmt.Sprint(chain.Range), "1")
	for _, replicas := range []string{"10", "4000000000"} {
		s.refused(t, exitError, "invalid_argument", "use 1 to 9", "", "keyspace", "create", "long", "--protocol",
			"chain", "--replicas", replicas)
	}
	s.refused(t, exitError, "invalid_argument", "1 nodes are alive", "", "keyspace", "create", "long", "--protocol",
		"chain", "--replicas", "2")
	s.refused(t, exitError, "invalid_argument", "raft or chain", "", "keyspace", "create", "long",
		"--protocol", "paxos")
	if look(); chain != before {
		t.Errorf("%v became %v", before, chain)
	}
	unharmed(t, n, s)
}
