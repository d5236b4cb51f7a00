package backup

import (
	"context"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// chunks is the number of chunks in the fake cluster's keyspace.
const chunks = 3 * maxConcurrency

// cluster fakes the backup and restore calls for one keyspace, and records the requests.
type cluster struct {
	moment time.Duration // how long it takes to find one

	mu                     sync.Mutex
	hurried                int // chunks that were asked for in a hurry
	loading, most, records int // chunks that are being loaded, at most so many at once, and in all
}

func (c *cluster) answer(
	ctx context.Context, _ string, request, response any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption,
) error {
	switch r := response.(type) {
	case *almanacv1.BackupsBeginResponse:
		select {
		case <-time.After(c.moment):
		case <-ctx.Done():
			return ctx.Err()
		}
		r.Revision, r.Owners = 1, []*almanacv1.BackupOwner{{Keyspace: "k", Id: 5}}
		r.Ranges = []*almanacv1.BackupRange{{RangeId: 7, NodeId: 1, KeyspaceId: 5}}
	case *almanacv1.BackupsChunkResponse:
		ask := request.(*almanacv1.BackupsChunkRequest)
		if r.Records = append([]byte("x"), ask.From...); len(r.Records) < chunks {
			r.Next = r.Records
		}
		if ask.Hurry {
			c.hurried++
		}
	case *almanacv1.BackupsLoadResponse:
		ask := request.(*almanacv1.BackupsLoadRequest)
		if r.Targets = ask.Targets; len(ask.Records) > 0 {
			c.count(1)
			<-time.After(time.Second)
			c.count(-1)
		}
	}
	return nil
}

func (c *cluster) count(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.loading, c.records = c.loading+n, c.records+max(0, n)
	c.most = max(c.most, c.loading)
}

// run runs a command line, and returns its error output if it failed.
func (c *cluster) run(t *testing.T, args ...string) (failure string) {
	var said strings.Builder
	if execute(t.Context(), &cli.App{Out: io.Discard, Err: &said}, c.answer, args...) != 0 {
		return "failed: " + said.String()
	}
	return ""
}

// Backups and restores are throttled unless the user disables the throttle.
func TestThrottlingOfBackupAndRestore(t *testing.T) {
	for _, test := range []struct {
		flag          string
		hurried, most int
	}{
		{"--no-throttle=false", 0, throttledConcurrency},
		{"--no-throttle", chunks, maxConcurrency},
	} {
		synctest.Test(t, func(t *testing.T) {
			var c cluster
			dir := t.TempDir()
			if failure := c.run(t, "backup", "create", dir, test.flag); failure != "" || c.hurried != test.hurried {
				t.Fatalf("%s: %d chunks were asked for in a hurry; %s", test.flag, c.hurried, failure)
			}
			if failure := c.run(t, "restore", dir, test.flag); failure != "" || c.most != test.most ||
				c.records != chunks {
				t.Errorf("%s: %d chunks were loaded, up to %d at once; %s", test.flag, c.records, c.most, failure)
			}
		})
	}
}

// A node's ten attempts at a snapshot take longer than the default request timeout. The command
// waits for all of them, unless the user passes --request-timeout.
func TestCreateWaitsForSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := cluster{moment: 170 * time.Second}
		if failure := c.run(t, "backup", "create", t.TempDir()); failure != "" {
			t.Error(failure)
		}
		if c.run(t, "backup", "create", t.TempDir(), "--request-timeout=1m") == "" {
			t.Error("it waited for longer than it was allowed to")
		}
	})
}

func TestRestoreCountsRetriesOnce(t *testing.T) {
	due, suffix := countDue([]*almanacv1.GroupPartition{{Lag: 5, Retrying: 3}, {Lag: 2, LagMore: true}})
	if due != 7 || suffix != "+" {
		t.Errorf("got %d%s, want 7+", due, suffix)
	}
}
