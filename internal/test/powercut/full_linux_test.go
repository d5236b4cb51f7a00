//go:build e2e

package powercut

import (
	"context"
	"flag"
	"math/rand/v2"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

var patient = flag.Bool("patient", false,
	"fill a disk with history, and wait for a quarter of an hour until it frees itself")

// One key is overwritten until the disk is full. Garbage collection deletes its old versions as
// soon as they are old enough, and the node accepts writes again without an operator's help.
func TestGCFreesDiskFullOfOldVersions(t *testing.T) {
	t.Parallel()
	if !*patient {
		t.Skip("takes a quarter of an hour; run with -patient")
	}
	needPower(t, "losetup", "mkfs.ext4")
	c := form(t, binary, 1, "ext4")
	if _, err := c.Client.Keyspaces.Create(t.Context(), &almanacv1.KeyspacesCreateRequest{Name: keyspace}); err != nil {
		t.Fatal(err)
	}
	one := c.through(c.Nodes[0])
	random, value := rand.NewChaCha8([32]byte{}), make([]byte, 256<<10)
	put := func(ctx context.Context) error {
		_, _ = random.Read(value)
		_, err := one.WithKeyspace(keyspace).Put(ctx, []byte("one"), value)
		return err
	}
	poll.Until(t, 5*time.Minute, "a full disk", func(ctx context.Context) string {
		for {
			if err := put(ctx); client.ReasonOf(err) == client.ReasonDiskFull {
				return ""
			} else if err != nil {
				return err.Error()
			}
		}
	})
	full := time.Now()
	t.Logf("%s the disk is full", proctest.Clock())
	const many = 400 // more than the node can free in other ways
	done := 0
	poll.Until(t, 20*time.Minute, "space", func(ctx context.Context) string {
		for ; done < many; done++ {
			if err := put(ctx); err != nil {
				return err.Error()
			}
		}
		return ""
	})
	t.Logf("%s writes go on after %v", proctest.Clock(), time.Since(full).Round(time.Second))
}
