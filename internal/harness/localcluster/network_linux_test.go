package localcluster

import "testing"

func TestParseTrafficTakesTheViewOfTheNode(t *testing.T) {
	const table = `Inter-| Receive | Transmit
node12:900 9 0 0 0 0 0 0 800 8 0 0 0 0 0 0
 node1:  100 1 0 0 0 0 0 0 200 2 0 0 0 0 0 0
 node2:  100 1
 node3:  many 1 0 0 0 0 0 0 200 2 0 0 0 0 0 0
`
	got, err := parseTraffic(table, 1)
	if want := (Traffic{Sent: 100, Received: 200}); err != nil || got != want {
		t.Errorf("got %+v, %v; want %+v", got, err, want)
	}
	for node := 2; node <= 4; node++ {
		if _, err := parseTraffic(table, node); err == nil {
			t.Errorf("node %d has no valid counters, but there is no error", node)
		}
	}
}

func TestCheckNamespaceUnusedRejectsTheNetworkOfTheMachine(t *testing.T) {
	if checkNamespaceUnused() == nil {
		t.Error("the namespace of the test counts as new")
	}
}

func FuzzParseTraffic(f *testing.F) {
	f.Add(" node1: 100 1 0 0 0 0 0 0 200 2 0 0 0 0 0 0\n")
	f.Fuzz(func(_ *testing.T, table string) { _, _ = parseTraffic(table, 1) })
}
