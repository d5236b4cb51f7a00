package faultfs

import (
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// A simulated store repeatedly writes a new file, records it in its manifest, and deletes the old
// one. Each image must contain the file that its manifest refers to.
func TestImageIsConsistentDuringWrites(t *testing.T) {
	dir := t.TempDir()
	write := func(name, content string) {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Error(err)
		}
	}
	write("0.sst", "")
	write("MANIFEST", "0.sst")
	var over atomic.Bool
	var store sync.WaitGroup
	store.Go(func() {
		for n := 1; !over.Load(); n++ {
			write(fmt.Sprint(n, ".sst"), "")
			write("NEXT", fmt.Sprint(n, ".sst"))
			if err := os.Rename(filepath.Join(dir, "NEXT"), filepath.Join(dir, "MANIFEST")); err != nil {
				t.Error(err)
			}
			_ = os.Remove(filepath.Join(dir, fmt.Sprint(n-1, ".sst")))
			<-time.After(10 * time.Millisecond)
		}
	})
	defer store.Wait()
	defer over.Store(true)
	for range 30 {
		image := filepath.Join(t.TempDir(), "image")
		if err := Image(image, dir); err != nil {
			t.Fatal(err)
		}
		named, err := os.ReadFile(filepath.Join(image, "MANIFEST"))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(filepath.Join(image, string(named))); err != nil {
			t.Fatalf("the image names a file that it does not have: %v", err)
		}
	}
}
