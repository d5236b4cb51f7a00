package client

import "testing"

// The discovered nodes include the configured ones, in any order.
func TestFailOverVisitsEveryNode(t *testing.T) {
	a, b, x, y := new(server), new(server), new(server), new(server)
	c := &Client{endpoints: []*server{a, b}, nodes: []*server{a, x, b, y}}
	c.used.Store(a)
	for i, want := range []*server{b, x, y, a} {
		c.failOver(c.current())
		if c.current() != want {
			t.Fatalf("failover %d has skipped a node", i+1)
		}
	}
}
