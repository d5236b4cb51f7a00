package simtest

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// This is the content of the cluster.
const (
	topic         = base.TopicID(7)
	topicName     = "t"
	partsPerRange = 2
	partitions    = 2 * partsPerRange
)

var (
	systemRange = base.RangeDescriptor{
		Range: base.SystemRange, Span: keys.KeyspaceSpan(base.SystemKeyspace), Keyspace: base.SystemKeyspace,
	}
	keyRange = base.RangeDescriptor{
		Range: base.DefaultRange, Span: keys.KeyspaceSpan(base.DefaultKeyspace), Keyspace: base.DefaultKeyspace,
	}
	groups    = []base.GroupID{1, 2}
	allGroups = append(groups[:2:2], restless)
)

func topicRange(i base.Partition) base.RangeDescriptor {
	return base.RangeDescriptor{
		Range: rangeOf(i * partsPerRange), Topic: topic,
		Span: keys.PartitionSpan(topic, i*partsPerRange, (i+1)*partsPerRange),
	}
}

// rangeOf returns the range that a partition is in at first.
func rangeOf(p base.Partition) base.RangeID { return 10 + base.RangeID(p/partsPerRange) }

// load contains all clients.
type load struct {
	w          *World
	stopping   bool
	clients    []client
	members    int    // number of members that were started
	identities uint64 // number of member IDs in use
	events     eventBook
	restless   restlessBook
	letters    letterBook
	guards     guardBook
	jobs       jobBook
	replacer   *replacer            // nil unless workers run jobs at the newest feature level
	versions   *versionLog          // nil unless clients watch keys
	workflows  map[string]*workflow // by message ID
	shop       *shopClient          // nil: there is none
	acked      []ackedWrite
	denied     map[string]bool // transfers that were not done, as their clients were told
	shots      []*snapshot
	deeds      []*deed        // for backups
	latest     base.Timestamp // latest timestamp that clients know
	requests   uint64         // number of request ids that clients made
	asked      base.Timestamp // highest requested horizon
	horizon    base.Timestamp // highest acknowledged horizon
}

// client is a client for which settled waits.
type client interface {
	idle() bool // it has stopped and has no operation under way
	String() string
}

func (l *load) init(w *World) {
	l.w = w
	l.events.init(l)
	l.restless.init()
	l.letters.init()
	l.jobs.init(w)
	l.workflows = map[string]*workflow{}
	l.guards = guardBook{w: w, all: make(map[string]*guarded)}
	l.clients = append(l.clients, &l.guards)
	l.denied = make(map[string]bool)
}

func (l *load) start(w *World) {
	if w.cfg.Watches || w.cfg.Leases {
		l.startWatches(w)
	}
	if w.cfg.Leases {
		l.startLeases(w)
		w.after(500*time.Millisecond, w.found)
		return
	}
	if w.cfg.Jobs == 0 {
		l.startKeys(w)
	}
	w.after(500*time.Millisecond, w.found)
	if w.cfg.Transfers {
		l.startTransfers(w)
	}
	if w.cfg.Backups {
		l.startBackups(w)
	}
	if w.cfg.KeysOnly {
		return
	}
	made := 0
	for r := range 2 {
		g := &groupMaker{w: w, r: rangeOf(base.Partition(r * partsPerRange)), leader: make(leaders)}
		g.then = func() {
			if made++; made == 2 {
				l.startEvents()
			}
		}
		l.clients = append(l.clients, g)
		w.after(500*time.Millisecond, g.begin)
	}
}

// startKeys starts the clients of keys.
func (l *load) startKeys(w *World) {
	clients := 6
	if w.cfg.Small || w.cfg.Grow {
		clients = 2
	}
	for i := range clients {
		c := &keyClient{w: w, id: i, leader: make(leaders)}
		l.clients = append(l.clients, c)
		w.after(w.between(500*time.Millisecond, time.Second), c.next)
	}
	snapshots := 1
	if !w.cfg.Small {
		l.startRouted(w)
		l.startLax(w)
	}
	if !w.cfg.Small && !w.cfg.Grow {
		snapshots = 2
		l.startStubborn(w)
	}
	for range snapshots {
		c := &snapshotClient{w: w, leader: make(leaders)}
		l.clients = append(l.clients, c)
		w.after(w.between(500*time.Millisecond, time.Second), c.next)
	}
	if w.chance(0.5) || w.forgets { // compacted writes cannot be checked at the end
		k := &compactClient{w: w, leader: make(leaders)}
		l.clients = append(l.clients, k)
		w.after(5*time.Second, k.next)
	}
}

// startEvents starts the clients of events once every group exists in every partition.
func (l *load) startEvents() {
	w := l.w
	publishers := 2
	if w.cfg.Small {
		publishers = 1
	}
	for i := range publishers {
		p := &publisher{w: w, id: i, leader: make(leaders)}
		l.clients = append(l.clients, p)
		w.after(w.between(0, 50*time.Millisecond), p.next)
	}
	c := &changer{w: w, leader: make(leaders)}
	l.clients = append(l.clients, c)
	w.after(w.between(0, 200*time.Millisecond), c.next)
	l.startTenants()
	if w.cfg.Jobs != 0 {
		l.startWorkers()
		return
	}
	for r := range 2 {
		l.startMembers(rangeOf(base.Partition(r * partsPerRange)))
	}
	if !w.cfg.Small && w.chance(0.5) {
		r := &resetter{w: w, leader: make(leaders)}
		l.clients = append(l.clients, r)
		w.after(w.between(0, time.Second), r.create)
	}
	l.startLetters(w)
	l.startUnblocker(w)
	l.events.started = true
}

// startMembers starts members of all groups for a range of the topic.
func (l *load) startMembers(r base.RangeID) {
	for _, g := range []base.GroupID{1, 1, orderedGroup, orderedGroup} {
		l.startMember(g, r)
	}
	if l.restless.made {
		l.startMember(restless, r)
	}
}

func (l *load) startMember(g base.GroupID, r base.RangeID) {
	l.members++
	s := l.w.newMember(l.members, g, r)
	l.w.after(l.w.between(0, 200*time.Millisecond), s.open)
}

func (l *load) stop() { l.stopping = true }

// settled says whether all clients have their last answers and all groups have all events.
func (l *load) settled() bool {
	for _, c := range l.clients {
		if !c.idle() {
			return false
		}
	}
	return len(l.events.owed) == 0 && (!l.restless.made || l.w.allSettled())
}

func (l *load) unsettled() string {
	var s []string
	for _, c := range l.clients {
		if !c.idle() {
			s = append(s, c.String())
		}
	}
	var owed []string
	for k := range l.events.owed {
		owed = append(owed, fmt.Sprintf("%s for group %d", k.id, k.group))
	}
	slices.Sort(owed)
	return strings.Join(append(s, owed...), ", ")
}

// leaders is what a client believes about who leads.
type leaders map[base.RangeID]base.NodeID

// pick returns the node to ask.
func (l leaders) pick(w *World, r base.RangeID) base.NodeID {
	if n := l[r]; n != 0 && !w.chance(0.1) {
		return n
	}
	nodes := w.nodesOf(r)
	return nodes[w.rng.IntN(len(nodes))]
}

// learn uses the hint in an error.
func (l leaders) learn(r base.RangeID, err error) { l[r] = fault.As(err).Leader }

// nothingDone says whether an error means that the request had no effect and may be repeated
// (K10).
func nothingDone(err error) bool {
	switch fault.KindOf(err) {
	case fault.NotLeader, fault.RangeNotFound, fault.WrongRange, fault.Restamp, fault.Unavailable,
		fault.Stopped, fault.Busy, fault.Deadline, fault.Locked:
		return true
	}
	return false
}

var (
	errLost = fault.New(fault.UnknownOutcome, "no answer")
	errDown = fault.New(fault.Unavailable, "the gateway is down")
)

// inside calls start in a node's process. It passes the result to done once, outside of the
// process, or errLost if there was no result within limit.
func inside[T any](w *World, n *node, limit time.Duration, start func(func(T, error)), done func(T, error)) {
	finished, life := false, n.life
	finish := func(v T, err error) {
		if !finished {
			finished = true
			done(v, err)
		}
	}
	var none T
	if !n.up {
		w.after(time.Millisecond, func() { finish(none, errDown) })
		return
	}
	w.after(limit, func() { finish(none, errLost) })
	n.deliver(func() {
		start(func(v T, err error) {
			w.after(w.between(10*time.Microsecond, 200*time.Microsecond), func() {
				if n.up && n.life == life {
					finish(v, err)
				}
			})
		})
	})
}

// ask makes a call through a gateway.
func (w *World) ask(gw *node, to base.NodeID, m wire.Method, r base.RangeID, body []byte, done func([]byte, error)) {
	timeout := max(w.between(100*time.Millisecond, 900*time.Millisecond), w.cfg.CallTimeout)
	w.askFor(timeout, gw, to, m, r, body, done)
}

// askFor does the same as ask, with a time limit for the callee.
func (w *World) askFor(
	timeout time.Duration, gw *node, to base.NodeID, m wire.Method, r base.RangeID, body []byte,
	done func([]byte, error),
) {
	inside(w, gw, timeout+300*time.Millisecond, func(answer func([]byte, error)) {
		gw.peers.Call(to, m, r, append([]byte(nil), body...), timeout, answer)
	}, func(b []byte, err error) {
		if fault.KindOf(err) == fault.Busy {
			w.count.Busy++
		}
		done(b, err)
	})
}

// backoff returns how long a client waits before it tries again.
func (w *World) backoff() time.Duration { return w.between(2*time.Millisecond, 80*time.Millisecond) }

// operation begins the record of an operation on a key.
func (w *World) operation(client int, in lincheck.Input) func(lincheck.Output) {
	end := w.rec.Begin(client, in)
	return func(out lincheck.Output) {
		switch {
		case out.Unknown:
			w.count.Unknown++
		case out.Rejected:
			w.count.Refused++
		case in.Op == lincheck.Get:
			w.count.Reads++
		default:
			w.count.Writes++
		}
		w.tracef("client %d: %s", client, inWords(in, out))
		end(out)
	}
}

// inWords describes an operation.
func inWords(in lincheck.Input, out lincheck.Output) string {
	var s string
	switch in.Op {
	case lincheck.Get:
		s = "get " + in.Key
	case lincheck.Put:
		s = fmt.Sprintf("put %s %q", in.Key, in.Value)
	case lincheck.Delete:
		s = "delete " + in.Key
	case lincheck.CompareSwap:
		s = fmt.Sprintf("swap %s %q for %q", in.Key, in.Expect, in.Value)
		if in.Absent {
			s = fmt.Sprintf("create %s %q", in.Key, in.Value)
		}
	}
	switch {
	case out.Unknown:
		return s + " → unknown"
	case out.Rejected:
		return s + " → not done"
	case in.Op == lincheck.Get && out.Present:
		return fmt.Sprintf("%s → %q", s, out.Value)
	case in.Op == lincheck.Get:
		return s + " → none"
	case in.Op == lincheck.CompareSwap && !out.Swapped:
		return s + " → is another"
	case in.Op == lincheck.Delete && !out.Present:
		return s + " → was none"
	}
	return s + " → done"
}
