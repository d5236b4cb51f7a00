package node

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestPartialDNSAnswersFormNoSecondCluster(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has more than one loopback address by default")
	}
	_, port, _ := net.SplitHostPort(freeAddresses(t, 1)[0])
	var all []netip.Addr
	var complete atomic.Bool
	options := make([]Options, 4)
	for i := range options {
		all = append(all, netip.AddrFrom4([4]byte{127, 0, 0, byte(2 + i)}))
		options[i] = testOptions(t.TempDir())
		options[i].Peer, options[i].Join = fmt.Sprintf("%s:%s", all[i], port), []string{"dns:almanac.test:" + port}
		options[i].Resolver = func(context.Context, bootstrap.Lookup) ([]netip.Addr, error) {
			if complete.Load() {
				return append([]netip.Addr{all[0]}, all...), nil // one address appears twice
			}
			return []netip.Addr{all[i], all[i^1]}, nil // two disjoint pairs
		}
	}
	nodes, ctx := startAll(t, options), poll.Context(t, time.Minute)
	_, _, err := nodes[0].bootstrapper.Init(ctx, 0)
	if f := wantFault(t, err, fault.Invalid); !strings.Contains(f.Remedy, "--expect") {
		t.Errorf("the remedy is %q", f.Remedy)
	}
	for i, n := range nodes {
		_, _, err := n.bootstrapper.Init(ctx, 4)
		if f := wantFault(t, err, fault.Invalid); !strings.Contains(f.Text, options[i^1].Peer) {
			t.Errorf("%q does not list the nodes", f.Text)
		}
	}
	complete.Store(true)
	var calls sync.WaitGroup
	for _, n := range nodes {
		calls.Go(func() {
			if _, _, err := n.bootstrapper.Init(ctx, 4); err != nil {
				t.Error(err)
			}
		})
	}
	calls.Wait()
	members(t, nodes)
}
