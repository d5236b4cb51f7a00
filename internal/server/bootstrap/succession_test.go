package bootstrap

import (
	"cmp"
	"log/slog"
	"net"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/poll"
)

var (
	testCluster = base.ClusterID{1}
	previousRun = base.Incarnation{Directory: 2, Starts: 5, Process: 77}
	nextRun     = base.Incarnation{Directory: 2, Starts: 6, Process: 1}
)

// observer is a node that knows the run previousRun of node 3.
type observer struct {
	*Succession
	oldPort net.Listener // accepts connections, but answers only after a call of answerAs
	active  atomic.Bool  // the previous process is sending messages
	moves   atomic.Int32
}

func newObserver(t *testing.T) *observer {
	port, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { port.Close() })
	o := &observer{oldPort: port}
	previous := base.NodeDescriptor{Node: 3, Peer: port.Addr().String(), Instance: 7, Incarnation: previousRun}
	o.Succession = NewSuccession(SuccessionOptions{
		Directory: NewDirectory([]base.NodeDescriptor{previous}), Cluster: testCluster, Dial: transport.Dial,
		OtherProcessActive: func(*base.NodeDescriptor) bool { return o.active.Load() },
		Moved:              func(base.NodeID) { o.moves.Add(1) },
	})
	t.Cleanup(o.Close)
	return o
}

// answerAs runs the bootstrap service of a process at the old address.
func (o *observer) answerAs(t *testing.T, cluster base.ClusterID, node base.NodeID, run base.Incarnation) {
	self := NewSelf(base.NodeDescriptor{Incarnation: run}, slog.New(slog.DiscardHandler))
	self.id = &Identity{
		Node: node, Directory: run.Directory, Starts: run.Starts, Bootstrap: catalogue.Bootstrap{Cluster: cluster},
	}
	s := grpc.NewServer()
	newBootstrapper(t, self).Register(s)
	go s.Serve(o.oldPort)
	t.Cleanup(s.Stop)
}

func newcomer(run base.Incarnation) base.NodeDescriptor {
	return base.NodeDescriptor{Node: 3, Peer: "new:1", Instance: 7, Incarnation: run}
}

func (o *observer) hasAdmitted() bool {
	addr, _ := o.opts.Directory.Peer(3)
	return addr == "new:1"
}

// verdict repeats the newcomer's handshake while it must wait, as the transport does.
func (o *observer) verdict(t *testing.T, n base.NodeDescriptor) (err error) {
	t.Helper()
	poll.True(t, "a verdict", func() bool {
		err = o.Meet(n)
		return fault.KindOf(err) != fault.Busy
	})
	return err
}

// A copy of a data directory must not vote after its original has run again.
func TestSuccessionAdmitsOnlyLaterRunsOfOneDirectory(t *testing.T) {
	for name, c := range map[string]struct {
		is       base.Incarnation
		instance base.InstanceID // 0: the same
		want     fault.Kind
	}{
		"the same":                    {is: previousRun},
		"after a restart":             {is: nextRun},
		"on a new directory":          {is: base.Incarnation{Directory: 3, Starts: 1, Process: 1}},
		"on an old copy":              {is: base.Incarnation{Directory: 2, Starts: 4, Process: 1}, want: fault.Invalid},
		"on a copy, started as often": {is: base.Incarnation{Directory: 2, Starts: 5, Process: 1}, want: fault.Invalid},
		"on the directory before":     {is: base.Incarnation{Directory: 1, Starts: 9, Process: 1}, want: fault.Invalid},
		"after the loss of a copy":    {is: nextRun, instance: 8, want: fault.Invalid},
	} {
		t.Run(name, func(t *testing.T) {
			o := newObserver(t)
			o.oldPort.Close()
			n := newcomer(c.is)
			n.Instance = cmp.Or(c.instance, n.Instance)
			if err := o.verdict(t, n); fault.KindOf(err) != c.want {
				t.Fatal(err)
			}
			if c.is != previousRun && o.hasAdmitted() != (c.want == 0) {
				t.Errorf("afterwards the directory has %v", o.opts.Directory.List())
			}
		})
	}
}

func TestSuccessionAsksTheOldAddress(t *testing.T) {
	for name, c := range map[string]struct {
		cluster base.ClusterID
		node    base.NodeID
		run     base.Incarnation
		want    fault.Kind
	}{
		"the original":           {testCluster, 3, previousRun, fault.Invalid},
		"the restarted original": {testCluster, 3, base.Incarnation{Directory: 2, Starts: 6, Process: 2}, fault.Invalid},
		"the newcomer itself":    {testCluster, 3, nextRun, 0},
		"a stale copy":           {testCluster, 3, base.Incarnation{Directory: 2, Starts: 4, Process: 2}, 0},
		"another node":           {testCluster, 4, previousRun, 0},
		"another cluster":        {base.ClusterID{2}, 3, previousRun, 0},
	} {
		t.Run(name, func(t *testing.T) {
			o := newObserver(t)
			o.answerAs(t, c.cluster, c.node, c.run)
			if err := o.verdict(t, newcomer(nextRun)); fault.KindOf(err) != c.want || o.hasAdmitted() != (err == nil) {
				t.Errorf("%v; the directory has %v", err, o.opts.Directory.List())
			}
		})
	}
}

func TestSuccessionWaitsWhileThePreviousProcessIsInDoubt(t *testing.T) {
	for name, test := range map[string]func(*testing.T, *observer) (endDoubt func(), want fault.Kind){
		"it is frozen, and resumes": func(t *testing.T, o *observer) (func(), fault.Kind) {
			return func() { o.answerAs(t, testCluster, 3, previousRun) }, fault.Invalid
		},
		"it is frozen, and is killed": func(_ *testing.T, o *observer) (func(), fault.Kind) {
			return func() { o.oldPort.Close() }, 0
		},
		"it has lost its address, but still sends": func(_ *testing.T, o *observer) (func(), fault.Kind) {
			o.oldPort.Close()
			o.active.Store(true)
			return func() { o.active.Store(false) }, 0
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			o := newObserver(t)
			endDoubt, want := test(t, o)
			err := o.Meet(newcomer(nextRun))
			if fault.KindOf(err) != fault.Busy || o.Admits(newcomer(nextRun)) || o.hasAdmitted() {
				t.Fatalf("the newcomer does not wait: %v", err)
			}
			endDoubt()
			if err := o.verdict(t, newcomer(nextRun)); fault.KindOf(err) != want {
				t.Error(err)
			}
		})
	}
}

// Placement, or a node in --join, reports a copy that another node has admitted.
func TestSuccessionVerifiesWhatItLearns(t *testing.T) {
	o := newObserver(t)
	o.answerAs(t, testCluster, 3, previousRun)
	o.Learn([]base.NodeDescriptor{newcomer(nextRun), newcomer(base.Incarnation{})})
	result := <-o.startInquiry(newcomer(nextRun))
	if fault.KindOf(result.Err) != fault.Invalid || o.hasAdmitted() || o.moves.Load() > 0 {
		t.Fatalf("a report has replaced the original: %v", o.opts.Directory.List())
	}

	o.oldPort.Close()
	o.Learn([]base.NodeDescriptor{newcomer(base.Incarnation{Directory: 2, Starts: 7, Process: 2})})
	poll.True(t, "the new address", func() bool { return o.hasAdmitted() && o.moves.Load() == 1 })
}
