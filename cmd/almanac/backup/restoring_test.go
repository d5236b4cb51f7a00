package backup

import (
	"context"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/client/clienttest"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

// A restore leaves the nodes time for other clients, unless it hurries.
func TestFewChunksAreLoadedAtOnce(t *testing.T) {
	for hurry, want := range map[bool]int{false: gently, true: atOnce} {
		synctest.Test(t, func(t *testing.T) {
			from, r := chunks(t, 3*atOnce)
			var mu sync.Mutex
			var now, most, loaded int
			count := func(n int) {
				mu.Lock()
				defer mu.Unlock()
				now, loaded = now+n, loaded+max(0, n)
				most = max(most, now)
			}
			slowly := func(context.Context, string, any, any, *grpc.ClientConn, grpc.UnaryInvoker, ...grpc.CallOption) error {
				count(1)
				<-time.After(time.Second)
				count(-1)
				return nil
			}
			node := clienttest.Start()
			defer node.Stop()
			c, err := client.Open(t.Context(), client.Options{
				Endpoints: []string{"a:1"}, DialOptions: []grpc.DialOption{clienttest.Network{"a:1": node}.DialOption(), grpc.WithChainUnaryInterceptor(slowly)},
			})
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = c.Close() }()
			a := &cli.App{Err: io.Discard, Timeout: time.Minute}
			one := target{BackupTarget: &almanacv1.BackupTarget{Owner: &almanacv1.BackupOwner{}}, parts: []*archive.Range{r}}
			w := &restoring{app: a, client: c, from: from, backup: &archive.Manifest{}, targets: []target{one}, hurry: hurry, meter: cli.NewMeter(a)}
			if err := w.load(t.Context()); err != nil || most != want || loaded != len(r.Chunks) {
				t.Errorf("hurry %v: %d chunks were loaded, up to %d at once: %v", hurry, loaded, most, err)
			}
		})
	}
}

// chunks returns an archive that has so many chunks of a range.
func chunks(t *testing.T, n int) (*archive.Archive, *archive.Range) {
	t.Helper()
	a, err := archive.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	to, err := a.Begin(t.Context(), "some", time.Now())
	r := new(archive.Range)
	for i := 0; i < n && err == nil; i++ {
		var c archive.Chunk
		c, err = to.Put(t.Context(), 1, []byte{byte(i)}, []byte{byte(i)})
		r.Chunks = append(r.Chunks, c)
	}
	if err != nil {
		t.Fatal(err)
	}
	return a, r
}
