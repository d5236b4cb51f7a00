package transport

import "testing"

// The discovered nodes include the configured ones, in any order.
func TestFailOverVisitsEveryNode(t *testing.T) {
	a, b, x, y := new(Server), new(Server), new(Server), new(Server)
	c := &Pool{endpoints: []*Server{a, b}, nodes: []*Server{a, x, b, y}}
	c.used.Store(a)
	for i, want := range []*Server{b, x, y, a} {
		c.failOver(c.current())
		if c.current() != want {
			t.Fatalf("failover %d has skipped a node", i+1)
		}
	}
}
