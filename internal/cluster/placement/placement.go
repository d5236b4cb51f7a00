// Package placement decides where ranges live. It runs on the leader of the system range and
// changes the catalogue there. It receives every node's heartbeat and answers with the changes
// that the node should make. It does not know clients, and it reaches replicas only through
// calls to their nodes.
//
// Placement works in turns, as a worker does: heartbeats, requests, answers and timers come in,
// and answers, calls to nodes and writes to the system range go out.
package placement

import (
	"cmp"
	"log/slog"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Options configure placement.
type Options struct {
	Store  *store.Store
	Peers  *rpc.Peers
	Logger *slog.Logger
	// Observe is from observe.Join. Default: nobody listens.
	Observe *observe.Listener
	// Bootstrap says how the cluster was formed; the first leader of the system range
	// writes it there.
	Bootstrap *catalogue.Bootstrap
	// Closed says that access is on from the first moment.
	Closed bool
	// DeadAfter is how long a node may be silent before it counts as not alive.
	// Default 3 s.
	DeadAfter time.Duration
	// DownAfter is how long a node may be silent before other nodes take over its replicas.
	// Default 5 min.
	DownAfter time.Duration
	// SplitBytes is the size above which a range splits by itself, unless its keyspace has a
	// policy. Default 96 MiB.
	SplitBytes uint64
}

// Placement answers heartbeats and requests to change the catalogue, while this node leads the
// system range. All fields but the mailbox belong to its turns.
type Placement struct {
	opts   Options
	box    mailbox
	now    clock.Mono // of this turn
	timers *clock.Wheel[func()]
	term   *term // nil: this node does not lead the system range, as far as placement knows
}

const (
	// tickInterval is how often placement looks for a new term and for requests that waited too long.
	tickInterval = 50 * time.Millisecond
	// resolution is that of placement's timers.
	resolution = 5 * time.Millisecond
)

// New returns a placement that answers heartbeats and requests once it runs and this node leads
// the system range. Call Start, or Turn.
func New(o Options) *Placement {
	o.DeadAfter, o.DownAfter = cmp.Or(o.DeadAfter, 3*time.Second), cmp.Or(o.DownAfter, 5*time.Minute)
	o.SplitBytes = cmp.Or(o.SplitBytes, catalogue.DefaultSplitBytes)
	if o.Observe == nil {
		o.Observe = observe.Join()
	}
	now := o.Store.Clock().Mono()
	p := &Placement{opts: o, now: now, box: newMailbox(), timers: clock.NewWheel[func()](resolution, now)}
	p.handle(wire.MethodHeartbeat, false, (*term).heartbeat)
	p.handle(wire.MethodPlacement, true, (*term).request)
	p.after(0, p.tick)
	return p
}

// Start takes turns on a goroutine of its own, until Close.
func (p *Placement) Start() { go p.box.run(p.opts.Store.Clock(), p.Iterate) }

// Close ends the turns after the one under way. It leaves requests unanswered, so the servers
// that bring them must have stopped.
func (p *Placement) Close() { p.box.close() }

// Pending says whether mail waits for the next turn. Simulators use it.
func (p *Placement) Pending() bool { return p.box.pending() }

// Iterate handles the mail and the timers that are due. It returns when the next turn is due if no
// mail comes.
func (p *Placement) Iterate() clock.Mono {
	mail := p.box.drain()
	p.now = p.opts.Store.Clock().Mono()
	for _, f := range mail {
		f()
	}
	p.timers.Advance(p.now, func(f func()) { f() })
	next, _ := p.timers.NextDeadline() // there is always the next tick
	return next
}

// after calls f in the turn after so much time.
func (p *Placement) after(d time.Duration, f func()) { p.timers.Add(p.now.Add(d), f) }

func (p *Placement) tick() {
	if t, err := p.lead(); err == nil {
		t.tick()
	}
	p.after(tickInterval, p.tick)
}

// lead returns the term in which this node leads the system range. It begins a new one if
// necessary, because reports to an earlier term may be outdated (R1).
func (p *Placement) lead() (*term, error) {
	v := p.opts.Store.Replica(base.SystemRange)
	var err *fault.Error
	switch {
	case v == nil:
		err = fault.New(fault.RangeNotFound, "this node holds no replica of the system range").OnRange(base.SystemRange)
	case !v.Serving:
		err = fault.NotLeaderOf(base.SystemRange, v.Leader)
	case p.term != nil && p.term.number == v.Term:
		if p.term.ready || plant.On(plant.CatalogueUnwritten) {
			return p.term, nil
		}
		return nil, notReady()
	default:
		err = notReady()
	}
	if p.term != nil {
		p.term.end(err)
	}
	if v != nil && v.Serving {
		p.begin(v.Term)
	}
	return nil, err
}

// call asks a node. done is called in a later turn.
func (p *Placement) call(
	to base.NodeID, m wire.Method, r base.RangeID, body wire.Body, timeout time.Duration, done func(error),
) {
	p.opts.Peers.Call(to, m, r, body.Append(nil), timeout, func(_ []byte, err error) {
		p.box.post(func() { done(err) })
	})
}
