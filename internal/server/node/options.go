package node

import (
	"cmp"
	"log/slog"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Options say how a node runs.
type Options struct {
	DataDir       string
	Listen        string            // client address
	Peer          string            // peer address
	HTTP          string            // address of health checks, metrics and, with HTTPAPI, the API
	HTTPAPI       bool              // serve the API almanac.v1 over HTTP too
	Advertise     string            // client address that others use; default: Listen
	AdvertisePeer string            // peer address that others use; default: Peer
	Join          []string          // peer addresses of the nodes to form a cluster with
	PeerTransport transport.Carrier // of the messages to other nodes; default: TCP
	Locality      base.Locality
	Memory        int64 // bytes the process should stay within
	// Certs is the directory with the node's certificates. The default is one in DataDir, if other
	// machines reach the node.
	Certs string
	// Insecure says that the node takes connections without encryption, also from other machines.
	Insecure bool
	// Audit is the file for refusals, logins and changes; empty: none.
	Audit      string
	Version    string
	Logger     *slog.Logger
	LogDropped func() uint64 // how many lines the log dropped; nil: unknown

	Limits Limits
	// MetricsGroups is how many groups have metrics of their own.
	MetricsGroups int

	// TimerResolution is how much later than their time events may fall due or be tried again:
	// whole milliseconds, 1 ms to 1 s.
	TimerResolution time.Duration

	MaxClockOffset time.Duration // default 500 ms
	// RoundsOnly says that the node holds no leases: it asks others before each read, because its
	// clock may stand still.
	RoundsOnly bool
	// DownAfter is how long a node may be silent before others take over its replicas. The node
	// that leads the system range decides. Default 5 min.
	DownAfter     time.Duration
	Tick          time.Duration // default 100 ms
	ElectionTicks int           // default 10
	// ClientTimeout is how long a client may stop reading, or leave a call without its
	// message; default 30 s.
	ClientTimeout time.Duration
	// LargeEventDelay is the gateway's option of that name; for tests.
	LargeEventDelay time.Duration

	// Now is the machine's clock, by which the node judges certificates until it knows the oracle's
	// time. Default: time.Now.
	Now func() time.Time

	// Storage, if set, adjusts how a store ("log" or "state") is opened; for tests that
	// make disks fail.
	Storage func(store string, o *engine.Options)
}

const (
	// MinMemory is the smallest memory budget with which a node works.
	MinMemory = 128 << 20
	// maxMemory is more than any machine has. Shares of a larger budget could overflow.
	maxMemory = 1 << 50
)

// Limits bound what one request may ask for; zero fields take the documented defaults.
type Limits struct {
	KeyBytes     int           // a key: 4 KiB
	EtcdBytes    int           // an etcd request that writes: 1.5 MiB
	PayloadBytes int           // an event's payload, and its headers together: 4 MiB
	BatchBytes   int           // a request, or a publish batch: 16 MiB
	BatchEvents  int           // a publish batch: 10,000
	Connections  int           // clients' connections: 10,000
	DueAhead     time.Duration // how far ahead an event may be due: 100 years
}

// maxBatchBytes is the most that a limit in bytes may be: a peer message has to hold it.
const maxBatchBytes = 24 << 20

func (l *Limits) validate() error {
	for _, v := range []int{
		l.KeyBytes, l.EtcdBytes, l.PayloadBytes, l.BatchBytes, l.BatchEvents, l.Connections, int(l.DueAhead),
	} {
		if v < 0 {
			return fault.New(fault.Invalid, "a limit is negative").WithRemedy("give limits above 0, or leave them out")
		}
	}
	if largest := max(l.KeyBytes, l.EtcdBytes, l.PayloadBytes, l.BatchBytes); largest > maxBatchBytes {
		return fault.New(fault.Invalid, "a limit of %d bytes is more than a message between nodes holds", largest).
			WithRemedy("give limits of at most %d bytes", maxBatchBytes)
	}
	return nil
}

// Validate returns an error for options that a node cannot run with; it opens nothing.
func (o *Options) Validate() error {
	if err := o.Limits.validate(); err != nil {
		return err
	}
	if o.DataDir == "" {
		return fault.New(fault.Invalid, "no data directory was given").WithRemedy("pass --data-dir")
	}
	if o.Memory < MinMemory || o.Memory > maxMemory {
		return fault.New(fault.Invalid, "--memory of %d bytes is out of bounds", o.Memory).
			WithRemedy("give the node at least %dMiB, and no more than the machine has", MinMemory>>20)
	}
	if o.MetricsGroups < 0 || o.MetricsGroups > 10_000 {
		return fault.New(fault.Invalid, "--metrics-groups of %d is out of bounds",
			o.MetricsGroups).WithRemedy("give a number from 0 to 10,000")
	}
	if r := o.TimerResolution; r < time.Millisecond || r > time.Second || r%time.Millisecond != 0 {
		return fault.New(fault.Invalid, "--timer-resolution of %s is out of bounds",
			r).WithRemedy("give whole milliseconds, from 1ms to 1s")
	}
	if err := cmp.Or(o.PeerTransport, transport.TCP).Check(); err != nil {
		return err
	}
	if err := catalogue.CheckLocality(o.Locality); err != nil {
		return err
	}
	if o.MaxClockOffset < 0 {
		return fault.New(fault.Invalid, "--max-clock-offset %s is negative",
			o.MaxClockOffset).WithRemedy("use 0 for the default of 500ms")
	}
	if o.DownAfter != 0 && o.DownAfter < allocator.MinDownAfter {
		return fault.New(fault.Invalid, "--down-after %s is too short: a node that restarts would lose its replicas",
			o.DownAfter).
			WithRemedy("use at least %s", allocator.MinDownAfter)
	}
	for _, a := range [...]struct{ flag, addr string }{
		{"listen", o.Listen}, {"peer", o.Peer}, {"http", o.HTTP}, {"advertise", o.Advertise},
		{"advertise-peer", o.AdvertisePeer},
	} {
		advertised := a.flag == "advertise" || a.flag == "advertise-peer"
		if advertised && a.addr == "" {
			continue
		}
		if err := ports.CheckAddress(a.flag, a.addr, advertised); err != nil {
			return err
		}
	}
	for _, addr := range o.Join {
		if err := ports.CheckAddress("join", addr, true); err != nil {
			return err
		}
	}
	return nil
}

func (o *Options) setDefaults() {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	if o.ClientTimeout <= 0 {
		o.ClientTimeout = 30 * time.Second
	}
}
