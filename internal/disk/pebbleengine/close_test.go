package pebbleengine

import (
	"io"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A watch or a scan can still be reading when its node stops.
func TestCloseWaitsForReaders(t *testing.T) {
	key := []byte("a")
	for name, open := range map[string]func(*Pebble) (io.Closer, error){
		"iterator": func(p *Pebble) (io.Closer, error) { return p.NewIter(nil, nil) },
		"snapshot": func(p *Pebble) (io.Closer, error) { return p.NewSnapshot(), nil },
		"filtered": func(p *Pebble) (io.Closer, error) { return p.newFilteredIter(nil, nil, ownerFilter{}) },
	} {
		t.Run(name, func(t *testing.T) {
			p := mustOpen(t, Options{FS: vfs.NewMem()}).(*Pebble)
			reader, err := open(p)
			must(t, err)
			closed := make(chan error, 1)
			go func() { closed <- p.Close() }()
			poll.True(t, "the engine rejects new reads", func() bool {
				_, _, err := p.Get(key)
				return fault.KindOf(err) == fault.Stopped
			})
			must(t, reader.Close())
			must(t, <-closed) // Pebble would report a reader that was still open.
			if n := p.readers.Load(); n != 0 {
				t.Errorf("the engine still counts %d readers", n)
			}
		})
	}
}
