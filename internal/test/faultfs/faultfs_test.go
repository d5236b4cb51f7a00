package faultfs

import (
	"errors"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

func TestWrapInjectsFaultsIntoRecycledFiles(t *testing.T) {
	broken := false
	fs := Wrap(vfs.NewMem(), func(op errorfs.Op) error {
		if broken && op.Kind == errorfs.OpFileSync {
			return syscall.EIO
		}
		return nil
	})
	f, err := fs.Create("a", vfs.WriteCategoryUnspecified)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.Write([]byte("what stood there stays until it is overwritten")); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if f, err = fs.ReuseForWrite("a", "b", vfs.WriteCategoryUnspecified); err != nil {
		t.Fatal(err)
	}
	if _, err := fs.Stat("a"); err == nil {
		t.Error("the old name is still there")
	}
	if err := f.Sync(); err != nil {
		t.Fatal(err)
	}
	broken = true
	if err := f.Sync(); !errors.Is(err, syscall.EIO) {
		t.Errorf("the sync of a recycled file gave %v", err)
	}
	if info, err := f.Stat(); err != nil || info.Size() == 0 {
		t.Errorf("the file was emptied: %v, %v", info, err)
	}
	if err := f.Close(); err != nil {
		t.Error(err)
	}
}
