// Package dev runs a development node: one ordinary node with its stores in memory, whose cluster's
// time can be advanced. Monotonic time never jumps, so sessions, request timeouts and ack deadlines
// are not affected.
package dev

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/server/node"
)

// DefaultMemory is the default of Options.Memory.
const DefaultMemory = 512 << 20

const anyPort = "127.0.0.1:0"

// Options configure a development node. All of them are optional.
type Options struct {
	At           time.Time // the cluster's first time; the default is the machine's time
	Listen, HTTP string    // loopback addresses; the default is a free port
	Memory       int64     // half of it is for the stores
	Version      string
	Logger       *slog.Logger
}

// Validate returns an error if a node cannot run with these options.
func (o *Options) Validate() error {
	if o.Memory != 0 && o.Memory < 2*node.MinMemory {
		return fault.New(fault.Invalid, "--memory of %d bytes is too little for a development node", o.Memory).
			WithRemedy("use at least %dMiB", 2*node.MinMemory>>20)
	}
	if !o.At.IsZero() {
		if err := checkRange(o.At.UnixMilli()); err != nil {
			return err
		}
	}
	return cmp.Or(checkLoopback("listen", cmp.Or(o.Listen, anyPort)), checkLoopback("http", cmp.Or(o.HTTP, anyPort)))
}

func checkLoopback(flag, address string) error {
	if err := ports.CheckAddress(flag, address, false); err != nil {
		return err
	}
	host, _, _ := net.SplitHostPort(address)
	if ip, _ := netip.ParseAddr(host); !ip.IsLoopback() && !strings.EqualFold(host, "localhost") {
		return fault.New(fault.Invalid, "--%s %q is not a loopback address, and a development node listens on no other",
			flag, address).WithRemedy("use 127.0.0.1:PORT, or run an ordinary node with `almanac start`")
	}
	return nil
}

// Node is a running development node. It is safe for concurrent use.
type Node struct {
	*node.Node
	*Clock
}

// Start starts a node, and returns when it serves requests.
func Start(ctx context.Context, o Options) (*Node, error) {
	if err := o.Validate(); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "almanac-dev-") // holds only the lock and the format marker
	if err != nil {
		return nil, fault.Wrap(fault.Internal, err, "cannot create a temporary directory").WithRemedy("check TMPDIR")
	}
	n, files, half := &Node{Clock: newClock()}, pebbleengine.NewMemoryFS(), cmp.Or(o.Memory, DefaultMemory)/2
	n.Node, err = node.Start(node.Options{
		DataDir: dir, Listen: cmp.Or(o.Listen, anyPort), Peer: anyPort, HTTP: cmp.Or(o.HTTP, anyPort), HTTPAPI: true,
		Memory: half, Version: o.Version, Logger: o.Logger, MetricsGroups: 100, TimerResolution: time.Millisecond,
		Storage: func(_ string, o *pebbleengine.Options) { o.FS = files.FS },
		Development: &node.Development{
			Start: o.At, StoreLimit: half, StoreBytes: func() int64 { return files.Size(dir) }, Register: n.register,
		},
	})
	if err != nil {
		_ = os.RemoveAll(dir)
		return nil, err
	}
	if err := n.awaitReady(ctx); err != nil {
		n.Stop()
		return nil, err
	}
	return n, nil
}

// Stop stops the node and discards its data. It does not wait for requests in flight.
func (n *Node) Stop() {
	now, cancel := context.WithCancel(context.Background())
	cancel()
	n.Node.Stop(now)
	_ = os.RemoveAll(n.DataDir()) // the system cleans up what remains in its temporary directory
}
