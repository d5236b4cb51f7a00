package node

import (
	"cmp"
	"log/slog"
	"net/netip"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/server/tracing"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Options configure a node.
type Options struct {
	DataDir       string
	Listen        string            // client address
	Peer          string            // peer address
	HTTP          string            // address for health checks, metrics and the HTTP API
	HTTPAPI       bool              // also serve the almanac.v1 API over HTTP
	Advertise     string            // client address to advertise; default: Listen
	AdvertisePeer string            // peer address to advertise; default: Peer
	Join          []string          // the nodes to form or join a cluster with; see bootstrap.ParseJoin
	ForRestore    bool              // a cluster that this node founds waits for a restore
	PeerTransport transport.Carrier // protocol for messages to other nodes; default: TCP
	Locality      base.Locality
	Memory        int64 // memory budget of the process, in bytes
	// Certs is the directory with the node's certificates. If it is empty and the node is reachable
	// from other machines, the node uses a directory inside DataDir.
	Certs string
	// Insecure makes the node accept unencrypted connections, even from other machines.
	Insecure bool
	// Audit is the path of the audit log, which records denied requests, logins and administrative
	// changes. If it is empty, auditing is disabled.
	Audit string
	// PushAllow lists the networks to which the node may push events although they are private, or
	// by plain HTTP. A node that listens only on loopback also allows loopback.
	PushAllow  []netip.Prefix
	Version    string
	Logger     *slog.Logger
	LogDropped func() uint64 // returns the number of dropped log lines; may be nil

	Limits Limits
	// MetricsGroups is the maximum number of consumer groups that get their own metric series.
	MetricsGroups int

	// OTLPEndpoint is the base URL of an OpenTelemetry collector. If it is empty, tracing is off.
	OTLPEndpoint string
	OTLPMetrics  bool          // also export the metrics to OTLPEndpoint
	TraceSample  float64       // the probability of tracing a request that has no trace context
	SlowRequest  time.Duration // requests that take longer are logged; 0 means none

	// TimerResolution is the granularity of event timers. A delivery or a retry may start up to one
	// TimerResolution after its scheduled time. The value must be a whole number of milliseconds
	// from 1 ms to 1 s.
	TimerResolution time.Duration

	// CronosNodeID is the node's name in CronosDB's API. If it is empty, that API names nodes by
	// their client addresses.
	CronosNodeID string

	MaxClockOffset time.Duration // default 500 ms
	Leases         Leases
	// DownAfter is how long a node can be unresponsive before the cluster replaces its replicas.
	// The default is 5 minutes. Only the setting on the system range's leader takes effect.
	DownAfter     time.Duration
	Tick          time.Duration // default 100 ms
	ElectionTicks int           // default 10
	// ClientTimeout is how long the node waits for a stalled client. It applies when a client stops
	// reading a response, or starts a call without sending the request. The default is 30 s.
	ClientTimeout time.Duration
	// LargeEventDelay is passed to the gRPC gateway's option of the same name. Only tests set it.
	LargeEventDelay time.Duration

	// Now reads the machine's wall clock. The default is time.Now.
	Now func() time.Time

	// OwnsProcess lets the node set the Go runtime's memory limit and tune its garbage collector.
	// These settings apply to the whole process, so a node that shares it must leave them alone.
	OwnsProcess bool

	// ListensFirst makes a new node without Join listen for a few seconds before it forms a
	// cluster, and join a cluster that calls it. Only a node whose address cannot have belonged to
	// a cluster may do without it.
	ListensFirst bool

	// Development makes the node a development node. It is nil for an ordinary node.
	Development *Development

	// Resolver replaces DNS for the names in Join. Only tests set it.
	Resolver bootstrap.Resolver

	// Storage is an optional hook that adjusts a store's options before the store is opened. The
	// argument `store` is "log" or "state". Tests use the hook to inject disk failures.
	Storage func(store string, o *pebbleengine.Options)

	// diskSpace replaces the measurement of the disk. Only tests set it.
	diskSpace func() (size, free uint64)
}

const (
	// MinMemory is the smallest memory budget with which a node works.
	MinMemory = 128 << 20
	// maxMemory is the largest accepted memory budget, far more than any machine has. The limit
	// prevents integer overflow when the budget is divided among the components.
	maxMemory = 1 << 50
)

// Limits holds the maximum sizes of requests and the maximum number of connections. A field that is
// zero gets its default.
type Limits struct {
	KeyBytes         int           // size of a key; default 4 KiB
	EtcdBytes        int           // size of an etcd write request; default 1.5 MiB
	PayloadBytes     int           // applies separately to an event's payload and its headers; default 4 MiB
	BatchBytes       int           // size of a request or publish batch; default 16 MiB
	BatchEvents      int           // number of events in a publish batch; default 10,000
	Connections      int           // number of client connections; default 10,000
	MaxScheduleAhead time.Duration // how far ahead an event may be due; default 100 years
}

// maxBatchBytes is the upper bound for every configurable size limit. It ensures that a request
// fits into one message between nodes.
const maxBatchBytes = 24 << 20

func (l *Limits) validate() error {
	type limit struct {
		flag  string
		value int
	}
	sizes := []limit{
		{"max-key", l.KeyBytes}, {"max-etcd-request", l.EtcdBytes},
		{"max-payload", l.PayloadBytes}, {"max-batch", l.BatchBytes},
	}
	others := []limit{
		{"max-batch-events", l.BatchEvents}, {"max-connections", l.Connections},
		{"max-due-ahead", int(l.MaxScheduleAhead)},
	}
	for _, v := range append(others, sizes...) {
		if v.value < 0 {
			return fault.New(fault.Invalid, "--%s must not be negative", v.flag).
				WithRemedy("use a positive limit, or omit the flag")
		}
	}
	for _, v := range sizes {
		if v.value > maxBatchBytes {
			return fault.New(fault.Invalid, "--%s of %d bytes exceeds the maximum size of a message between nodes",
				v.flag, v.value).
				WithRemedy("use a limit of at most %d bytes", maxBatchBytes)
		}
	}
	return nil
}

func (o *Options) validateTracing() error {
	switch {
	case !(o.TraceSample >= 0 && o.TraceSample <= 1): // also rejects NaN
		return fault.New(fault.Invalid, "--trace-sample of %v is out of range", o.TraceSample).
			WithRemedy("use a probability from 0 to 1, such as 0.01")
	case o.SlowRequest < 0:
		return fault.New(fault.Invalid, "--slow-request must not be negative").WithRemedy("use 0 to turn the log off")
	case o.OTLPEndpoint != "":
		return cmp.Or(tracing.CheckEndpoint(o.OTLPEndpoint), tracing.CheckEnvironment())
	case o.OTLPMetrics:
		return fault.New(fault.Invalid, "--otlp-metrics needs --otlp-endpoint").
			WithRemedy("pass the collector's base URL, such as --otlp-endpoint http://localhost:4318")
	}
	return nil
}

// Validate returns an error if a node cannot run with these options. It opens no files or ports.
func (o *Options) Validate() error {
	if err := cmp.Or(o.Limits.validate(), o.validateTracing()); err != nil {
		return err
	}
	if o.DataDir == "" {
		return fault.New(fault.Invalid, "no data directory was given").WithRemedy("pass --data-dir")
	}
	if o.Memory < MinMemory || o.Memory > maxMemory {
		return fault.New(fault.Invalid, "--memory of %d bytes is out of range", o.Memory).
			WithRemedy("give the node at least %dMiB, and no more than the machine has", MinMemory>>20)
	}
	if o.MetricsGroups < 0 || o.MetricsGroups > 10_000 {
		return fault.New(fault.Invalid, "--metrics-groups of %d is out of range",
			o.MetricsGroups).WithRemedy("use a number from 0 to 10,000")
	}
	if r := o.TimerResolution; r < time.Millisecond || r > time.Second || r%time.Millisecond != 0 {
		return fault.New(fault.Invalid, "--timer-resolution of %s is not valid",
			r).WithRemedy("use a whole number of milliseconds from 1ms to 1s")
	}
	if err := cmp.Or(o.PeerTransport, transport.TCP).Check(); err != nil {
		return err
	}
	if err := catalogue.CheckLocality(o.Locality); err != nil {
		return err
	}
	if o.CronosNodeID != "" {
		if err := catalogue.CheckName("the --cronos-node-id", o.CronosNodeID); err != nil {
			return err
		}
	}
	if o.MaxClockOffset < 0 {
		return fault.New(fault.Invalid, "--max-clock-offset must not be negative, got %s",
			o.MaxClockOffset).WithRemedy("use 0 for the default of 500ms")
	}
	if o.DownAfter != 0 && o.DownAfter < allocator.MinDownAfter {
		return fault.New(fault.Invalid,
			"--down-after %s is too short: a node would lose its replicas during a normal restart",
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
	_, _, err := bootstrap.ParseJoin(o.Join)
	return err
}

func (o *Options) setDefaults() {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	if o.MaxClockOffset == 0 {
		o.MaxClockOffset = oracle.DefaultMaxClockOffset
	}
	if o.ClientTimeout <= 0 {
		o.ClientTimeout = 30 * time.Second
	}
}
