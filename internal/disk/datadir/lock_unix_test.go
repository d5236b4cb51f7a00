//go:build unix

package datadir

import (
	"testing"

	"golang.org/x/sys/unix"
)

// A test that restarts a node in its own process may be starting another program at that moment.
func TestCloseUnlocksWhileAChildHasTheDescriptor(t *testing.T) {
	path := t.TempDir()
	d := mustOpen(t, path)
	inherited, err := unix.Dup(int(d.lock.Fd()))
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(inherited)
	if err := d.Close(); err != nil {
		t.Fatal(err)
	}
	mustOpen(t, path).Close()
}
