package simtest

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/simnet"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	replays = flag.Int("replays", 0,
		"how often each script is played again with its own seed, and with how many other seeds")
	dieEvery = flag.Int("dieevery", 10,
		"let the orderer of events die before every n-th command of a script; 1: before each")
)

// TestScenarios runs the scripts in testdata. A script consists of blocks of commands, one per
// line, each block followed by its expected output. -rewrite replaces that output. Two runs of a
// script must be bit-for-bit identical. A different seed changes the timing, but must not change
// the output.
func TestScenarios(t *testing.T) {
	tier.Long(t)
	tier.ReplayOnFailure(t)
	paths, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(paths) == 0 {
		t.Fatalf("no scripts: %v", err)
	}
	for _, path := range paths {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".txt"), func(t *testing.T) {
			first := newScript(0).play(t, path)
			if t.Failed() {
				return
			}
			for i := 1; i <= cmp.Or(*replays, tier.Size(t, 0, 1)) && !t.Failed(); i++ {
				if again := newScript(0).play(t, path); first != again {
					t.Errorf("played twice, the traces are %x and %x", first, again)
				}
				newScript(uint64(1000*i)).play(t, path)
			}
		})
	}
}

// TestLeaderDiesBetweenSteps runs each script about events several times, and kills the leader of
// the event range before a different command each time. The output may then differ, but all
// invariants must hold.
func TestLeaderDiesBetweenSteps(t *testing.T) {
	tier.Long(t)
	tier.ReplayOnFailure(t)
	paths, err := filepath.Glob("testdata/*.txt")
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Contains(text, []byte("\npublish ")) {
			continue
		}
		t.Run(strings.TrimSuffix(filepath.Base(path), ".txt"), func(t *testing.T) {
			for i := (*dieEvery + 1) / 2; !t.Failed(); i += *dieEvery {
				s := newScript(0)
				s.diesAt = i
				if s.play(t, path); s.steps < i {
					return
				}
			}
		})
	}
}

// script is a cluster that follows a script.
type script struct {
	w     *World
	shift uint64 // added to the seed of the script
	dir   string // directory for drawings of histories

	steps  int // number of commands since the start of the cluster
	diesAt int // the step before which the orderer of the events dies; 0: none

	begun map[string]*attempt
	shots map[string]*snapshot

	repeated map[string]*repeated
	kept     []replication.Message // between replicas
	members  int
	lines    []string // lines of the trace since the last command that printed it
}

func newScript(shift uint64) *script {
	return &script{
		shift: shift, begun: make(map[string]*attempt), shots: make(map[string]*snapshot),
		repeated: make(map[string]*repeated),
	}
}

// play plays the script in a file, and returns the hash of its trace.
func (s *script) play(t *testing.T, path string) (hash uint64) {
	t.Run(fmt.Sprintf("shift=%d,dies=%d", s.shift, s.diesAt), func(t *testing.T) {
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			var out strings.Builder
			for line := range strings.SplitSeq(d.FullCmd()+"\n"+d.Input, "\n") {
				words := strings.Fields(line)
				if len(words) == 0 {
					continue
				}
				answer, err := s.do(t, words)
				// The leader's death can hide the outcome of a publish that later commands need.
				if s.diesAt > 0 && words[0] == "publish" && answer != "ok" {
					answer, err = waited("publish")(s, words[1:], args{})
				}
				if err != nil {
					t.Fatalf("%s: %s: %v", d.Pos, line, err)
				}
				if answer != "" {
					fmt.Fprintf(&out, "%s: %s\n", line, answer)
				}
				if len(s.w.broken) > 0 {
					tail := s.w.trace.tail()
					t.Fatalf("%s: %s: %s\n%s", d.Pos, line, strings.Join(s.w.broken, "\n"),
						strings.Join(tail[max(0, len(tail)-told):], "\n"))
				}
			}
			if s.diesAt > 0 {
				return d.Expected
			}
			return out.String()
		})
	})
	if s.w == nil {
		return 0
	}
	return s.w.trace.hash.Sum64()
}

// args are the words of a command: plain words in order, and words of the form key=value.
type args struct {
	plain []string
	named map[string]string
}

func parseArgs(words []string) args {
	a := args{named: make(map[string]string)}
	for _, word := range words {
		if k, v, ok := strings.Cut(word, "="); ok {
			a.named[k] = v
		} else {
			a.plain = append(a.plain, word)
		}
	}
	return a
}

// at returns the i-th plain word, or "".
func (a args) at(i int) string {
	if i < len(a.plain) {
		return a.plain[i]
	}
	return ""
}

func (a args) duration(name string, otherwise time.Duration) time.Duration {
	if d, err := time.ParseDuration(a.named[name]); err == nil {
		return d
	}
	return otherwise
}

func (a args) number(name string) float64 {
	f, _ := strconv.ParseFloat(a.named[name], 64)
	return f
}

// do runs a command and returns its output.
func (s *script) do(t *testing.T, words []string) (string, error) {
	a := parseArgs(words[1:])
	if words[0] == "start" {
		return s.start(t, a)
	}
	if s.w == nil {
		return "", fmt.Errorf("nothing was started")
	}
	if s.steps++; s.steps == s.diesAt {
		if n := s.w.orderer(rangeNamed("events")); n != nil {
			n.crash(none)
			n.start()
		}
	}
	if f, ok := clusterCommands[words[0]]; ok {
		return f(s, a)
	}
	if f, ok := clientCommands[words[0]]; ok {
		return f(s, words[1:], a)
	}
	return "", fmt.Errorf("no such command")
}

// start starts a cluster and waits until all its ranges serve and all groups exist.
func (s *script) start(t *testing.T, a args) (string, error) {
	seed := uint64(a.number("seed")) + s.shift
	cryptotest.SetGlobalRandom(t, seed)
	cfg := Config{Seed: seed, Nodes: int(a.number("nodes")), Small: true, Dir: s.dir, Trace: s.noteLine}
	if a.named["protocol"] == base.ProtocolChain.String() {
		cfg.Protocol = base.ProtocolChain
	}
	cfg.ReadLeases = readLeases(a.named["leases"])
	w := newWorld(cfg)
	s.w, w.manual = w, true
	w.flushEvery = a.duration("flush", 200*time.Millisecond)
	w.start()
	w.after(0, w.found)
	made := 0
	for r := range 2 {
		g := &groupMaker{w: w, r: rangeOf(base.Partition(r * partsPerRange)), leader: make(leaders), then: func() {
			made++
		}}
		w.after(0, g.make)
	}
	ready := func() bool {
		for i := range w.ranges {
			if n := w.orderer(w.ranges[i].Range); n == nil || !n.store.Replica(w.ranges[i].Range).Serving {
				return false
			}
		}
		return made == 2 && (!w.chained() || w.leased())
	}
	if w.runUntil(w.mono().Add(20*time.Second), ready); !ready() {
		return "", fmt.Errorf("not ready after 20 s")
	}
	return "ready", nil
}

// noteLine keeps the lines that tell the story, without messages and debugging.
func (s *script) noteLine(line string) {
	if len(line) > 12 && line[12] != ' ' {
		s.lines = append(s.lines, line)
	}
}

// rangeNamed returns the range with a name, or 0.
func rangeNamed(name string) base.RangeID {
	for r, n := range rangeNames {
		if n == name {
			return r
		}
	}
	return 0
}

// node returns the node with a name.
func (s *script) node(name string) (*node, error) {
	id, err := strconv.Atoi(strings.TrimPrefix(name, "n"))
	if err != nil || id < 1 || id > len(s.w.nodes) {
		return nil, fmt.Errorf("there is no node %q", name)
	}
	return s.w.node(base.NodeID(id)), nil
}

// nodes returns the nodes whose names are in a list with commas, or all nodes for "all".
func (s *script) nodes(names string) ([]*node, error) {
	if names == "all" {
		return s.w.nodes, nil
	}
	var ns []*node
	for name := range strings.SplitSeq(names, ",") {
		n, err := s.node(name)
		if err != nil {
			return nil, err
		}
		ns = append(ns, n)
	}
	return ns, nil
}

// each returns a command that calls f for each node that its first word names.
func each(f func(*script, *node, args) (string, error)) func(*script, args) (string, error) {
	return func(s *script, a args) (string, error) {
		ns, err := s.nodes(a.at(0))
		if err != nil {
			return "", err
		}
		var shown []string
		for _, n := range ns {
			one, err := f(s, n, a)
			if err != nil {
				return "", err
			}
			if one != "" {
				shown = append(shown, one)
			}
		}
		return strings.Join(shown, ", "), nil
	}
}

// clusterCommands change nodes, disks, clocks and the network.
var clusterCommands = map[string]func(*script, args) (string, error){
	"run": func(s *script, a args) (string, error) {
		d, err := time.ParseDuration(a.at(0))
		if err == nil {
			s.w.runFor(d)
		}
		return "", err
	},
	"crash": each((*script).crash),
	"powercut": func(s *script, _ args) (string, error) {
		for _, n := range s.w.nodes {
			n.crash(none)
		}
		return "", nil
	},
	"restart": each(func(s *script, n *node, a args) (string, error) {
		if at, ok := a.named["at"]; ok { // and it dies again there
			n.armed, n.armedAt, n.survive = 1, pointName(at), none
		}
		n.start()
		return "", nil
	}),
	"pause": each(func(s *script, n *node, _ args) (string, error) {
		n.pause(time.Hour)
		return "", nil
	}),
	"resume": each(func(s *script, n *node, _ args) (string, error) {
		n.resume()
		return "", nil
	}),
	"wallstep": each(func(s *script, n *node, a args) (string, error) {
		d, err := time.ParseDuration(strings.TrimPrefix(a.at(1), "+"))
		n.clock.step += d
		return "", err
	}),
	"slowdisk": each(func(s *script, n *node, a args) (string, error) {
		d, err := time.ParseDuration(a.at(1))
		n.slow = d
		return "", err
	}),
	"faildisk": each(func(s *script, n *node, a args) (string, error) {
		n.failAt = pointName(a.named["at"])
		return "", nil
	}),
	"partition": func(s *script, a args) (string, error) {
		var part []base.NodeID
		ns, err := s.nodes(a.at(0))
		for _, n := range ns {
			part = append(part, n.id)
		}
		s.w.partition(part)
		return "", err
	},
	"cut": (*script).cut,
	"gone": each(func(s *script, n *node, a args) (string, error) { // n1 n2: tells n1 that the process of n2 is gone
		peer, err := s.node(a.at(1))
		if err == nil {
			n.deliver(func() { n.store.PeerGone(peer.id) })
		}
		return "", err
	}),
	"heal": func(s *script, _ args) (string, error) { s.w.healNetwork(); return "", nil },
	"links": func(s *script, a args) (string, error) {
		f := simnet.Faults{
			Delay: a.duration("delay", 100*time.Microsecond), Jitter: a.duration("jitter", 600*time.Microsecond),
			Loss: a.number("loss"),
		}
		s.w.calls.SetDefault(f)
		f.Duplicate, f.Reorder = a.number("duplicate"), a.number("reorder")
		s.w.repl.SetDefault(f)
		return "", nil
	},
	"catalogue": func(s *script, _ args) (string, error) { // which backups need
		s.w.writeCatalogue()
		s.w.runFor(time.Second)
		return "", nil
	},
	"transfer": func(s *script, a args) (string, error) { return "", s.transfer(a.at(0), a.at(1)) },
	"lead":     (*script).lead,
	"chain":    (*script).changeChain,
	"switch":   (*script).switchProtocol,
	"keep":     (*script).keepMessages,
	"repeat":   (*script).repeatMessages,
	"expect":   (*script).expect,
	"trace":    (*script).trace,
}

// pointName returns the name of a point. Scripts write it with dashes instead of spaces.
func pointName(s string) string { return strings.ReplaceAll(s, "-", " ") }

// crash ends the process of a node. With "kill" unsynced writes survive. With at= it happens
// when the node next reaches that point.
func (s *script) crash(n *node, a args) (string, error) {
	survive := none
	if a.at(1) == "kill" {
		survive = all
	}
	if at, ok := a.named["at"]; ok {
		n.armed, n.armedAt, n.survive = 1, pointName(at), survive
		return "", nil
	}
	n.crash(survive)
	return "", nil
}

// cut cuts links in one direction: n1->n2, n1->all, all->n1. With the word "replication", calls
// still pass.
func (s *script) cut(a args) (string, error) {
	from, to, ok := strings.Cut(a.at(0), "->")
	if !ok {
		return "", fmt.Errorf("cut what? n1->n2")
	}
	sources, err1 := s.nodes(from)
	targets, err2 := s.nodes(to)
	for _, f := range sources {
		for _, t := range targets {
			switch {
			case f == t:
			case a.at(1) == "replication":
				s.w.repl.Cut(f.id, t.id)
			default:
				s.w.cut(f.id, t.id)
			}
		}
	}
	if err1 != nil {
		return "", err1
	}
	return "", err2
}

func (s *script) transfer(rangeName, to string) error {
	r := rangeNamed(rangeName)
	target, err := s.node(to)
	if err != nil {
		return err
	}
	v := target.store.Replica(r)
	if v == nil {
		return fmt.Errorf("%s has no replica of %s", to, rangeName)
	}
	if n := s.w.orderer(r); n != nil {
		n.deliver(func() { _ = n.store.Post(r, replica.Transfer{To: v.Replica}) })
	}
	return nil
}

// lead moves the leaders of ranges to a node and waits until it serves all of them.
func (s *script) lead(a args) (string, error) {
	n, err := s.node(a.at(1))
	if err != nil {
		return "", err
	}
	for name := range strings.SplitSeq(a.at(0), ",") {
		serves := func() bool {
			v := n.store.Replica(rangeNamed(name))
			return v != nil && v.IsLeader && v.Serving
		}
		for range 50 {
			if serves() {
				break
			}
			if err := s.transfer(name, a.at(1)); err != nil {
				return "", err
			}
			s.w.runUntil(s.w.mono().Add(time.Second), serves)
		}
		if !serves() {
			return "", fmt.Errorf("%s does not lead %s", a.at(1), name)
		}
	}
	s.w.runFor(300 * time.Millisecond) // until it has its leases
	return "", nil
}

// expect waits until a condition holds.
func (s *script) expect(a args) (string, error) {
	w := s.w
	limit := a.duration("within", 10*time.Second)
	wait := func(f func() bool) (string, error) {
		if w.runUntil(w.mono().Add(limit), f); f() || len(w.broken) > 0 {
			return "yes", nil
		}
		return fmt.Sprintf("no, not within %v", limit), nil
	}
	switch a.at(0) {
	case "leader": // expect leader keys n2,n3
		among, err := s.nodes(a.at(2))
		if err != nil {
			return "", err
		}
		return wait(func() bool {
			for _, n := range among {
				if !n.up {
					continue
				}
				if v := n.store.Replica(rangeNamed(a.at(1))); v != nil && v.IsLeader && v.Serving {
					return true
				}
			}
			return false
		})
	case "down":
		n, err := s.node(a.at(1))
		if err != nil {
			return "", err
		}
		return wait(func() bool { return !n.up })
	case "snapshots": // with most=N, no replica has installed more than N
		if most := int(a.number("most")); most > 0 &&
			slices.ContainsFunc(slices.Collect(maps.Values(w.installs)), func(n int) bool { return n > most }) {
			return fmt.Sprint("no: ", w.installs), nil
		}
		return wait(func() bool { return w.count.Installs > 0 })
	case "chain": // expect chain n2,n3: the head, and the others in any order
		path, err := s.nodes(a.at(1))
		if err != nil {
			return "", err
		}
		return wait(func() bool { return w.passes(path) })
	case "replicates": // expect replicates raft n2,n3
		among, err := s.nodes(a.at(2))
		if err != nil {
			return "", err
		}
		return wait(func() bool { return w.replicates(a.at(1), among) })
	case "line": // expect line part-of-a-line, since the last trace
		return wait(func() bool {
			return slices.ContainsFunc(s.lines, func(l string) bool { return strings.Contains(l, pointName(a.at(1))) })
		})
	case "level":
		return wait(w.level)
	case "delivered": // expect delivered e1 group=1 [times=2]
		k := eventFor{a.at(1), base.GroupID(a.number("group"))}
		return wait(func() bool { return w.load.events.got[k] >= int(max(1, a.number("times"))) })
	case "deleted": // expect deleted e1, of partition 0
		return wait(func() bool {
			n := w.orderer(rangeOf(0))
			if n == nil {
				return false
			}
			_, here, err := timeline.ReadEvent(n.state, partition(0), w.load.events.handles[a.at(1)])
			return err == nil && !here
		})
	case "violations":
		return s.noViolations()
	}
	return "", fmt.Errorf("expect what?")
}

// noViolations ends all faults, waits until every group has every event, and checks all
// invariants.
func (s *script) noViolations() (string, error) {
	w := s.w
	for _, g := range groups {
		for r := range 2 {
			s.members++
			m := w.newMember(s.members, g, rangeOf(base.Partition(r*partsPerRange)))
			w.after(w.between(0, 200*time.Millisecond), m.open)
		}
	}
	w.settle()
	for _, n := range w.nodes {
		if n.up && len(w.broken) == 0 {
			w.boundedMemory(n)
		}
	}
	w.check()
	if len(w.broken) > 0 {
		return strings.Join(w.broken, "\n"), nil
	}
	return "none", nil
}

// trace prints what has happened since the last trace, without times. With words it prints only
// lines that contain one of them.
func (s *script) trace(a args) (string, error) {
	var out strings.Builder
	for _, line := range s.lines {
		if len(a.plain) == 0 || slices.ContainsFunc(a.plain, func(w string) bool { return strings.Contains(line, w) }) {
			out.WriteString("\n" + line[12:])
		}
	}
	s.lines = nil
	return out.String(), nil
}
