package ports

import (
	"net"
	"os"
	"testing"
)

func TestAdvertisedAddressKeepsHostOfFlag(t *testing.T) {
	machine, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	bound := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 7401}
	for _, c := range []struct {
		asked, listening string
		joins            bool
		want             string
	}{
		{"", "localhost:7401", true, "localhost:7401"},
		{"", "127.0.0.1:0", true, "127.0.0.1:7401"},
		{"", "[::1]:7401", true, "[::1]:7401"},
		{"", "node-1.example:7401", true, "node-1.example:7401"},
		{"db.example:9", "0.0.0.0:7401", true, "db.example:9"},
		{"", "0.0.0.0:7401", false, machine + ":7401"},
		{"", "[::]:0", false, machine + ":7401"},
		{"", ":7401", false, machine + ":7401"},
		{"", "0.0.0.0:7401", true, ""},
		{"", ":7401", true, ""},
	} {
		got, err := advertisedAddress("advertise-peer", c.asked, c.listening, bound, c.joins)
		if got != c.want || (err != nil) != (c.want == "") {
			t.Errorf("%+v: %q, %v", c, got, err)
		}
	}
}
