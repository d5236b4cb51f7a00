package localcluster

import "testing"

// FreePorts does not return a port again, even while nothing listens on it.
func TestFreePortsNeverReturnsAPortTwice(t *testing.T) {
	given := make(map[int]bool)
	for range 500 {
		ports, err := FreePorts(2)
		if err != nil {
			t.Fatal(err)
		}
		for _, p := range ports {
			if given[p] {
				t.Fatalf("port %d was given out twice, among %d", p, len(given))
			}
			given[p] = true
		}
	}
}
