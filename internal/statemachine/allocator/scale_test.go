package allocator

import (
	"fmt"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// large is a cluster of 1,000 nodes and 1,000,000 ranges with three replicas each.
type large struct {
	*simulated
	perTopic int           // the number of ranges of each topic
	busy     time.Duration // what looks have used of a processor
}

const largeNodes, largeRanges = 1000, 1_000_000

func newLarge(ranges, perTopic int) *large {
	c := &large{simulated: simulate(&testing.T{}, largeNodes, 0), perTopic: perTopic}
	c.SplitLoad = 20_000
	for i := range ranges / perTopic {
		topic := catalogue.Topic{
			ID: base.TopicID(7 + i), Name: fmt.Sprint("t", i), Partitions: uint32(perTopic), Protocol: base.ProtocolRaft,
		}
		c.record(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic))
	}
	for i := range ranges {
		c.place(i, 1, 0, 7, 77)
	}
	return c
}

// place records and reports that a range has replicas on nodes at some distances from its first
// one. A fourth one is a learner that has caught up.
func (c *large) place(i int, epoch uint64, distances ...int) {
	topic, partition := base.TopicID(7+i/c.perTopic), base.Partition(i%c.perTopic)
	d := catalogue.NewRange(10+base.RangeID(i), keys.PartitionSpan(topic, partition, partition+1), 0, topic, nil)
	d.ConfigEpoch = epoch
	if was := c.Catalogue.Range(d.Range); was != nil {
		for _, r := range was.Replicas {
			c.Report(r.Node, false, nil, []base.RangeID{d.Range})
		}
	}
	for n, distance := range distances {
		r := base.ReplicaDescriptor{
			Node: 1 + base.NodeID(i+distance)%largeNodes, Replica: base.ReplicaID(distance + 1), Role: base.RoleVoter,
		}
		if n == 3 {
			r.Role = base.RoleLearner
		}
		d.Replicas = append(d.Replicas, r)
		c.set(r.Node, Replica{
			Range: d.Range, Replica: r.Replica, IsLeader: n == 0, Term: 1, ConfigEpoch: epoch, SpanEpoch: 1,
		})
	}
	c.hold(c.t, d)
}

// pass makes a look, and plans all that placement plans. It returns the number of changes.
func (c *large) pass() int {
	began := used()
	look := c.Pass(minute)
	look.Operators()
	look.Large()
	look.Growing()
	look.Ended()
	n := len(look.Leaders()) + len(look.Members())
	c.busy += used() - began
	return n
}

// used returns the processor time of this process.
func used() time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		panic(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// heap returns the size of all living objects in bytes.
func heap() uint64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

// On a busy machine, cpu-ms/op says more than ns/op.
func BenchmarkScale(b *testing.B) {
	before, began := heap(), used()
	c := newLarge(largeRanges, 4000)
	learned := used() - began // all records and reports
	bytes := heap() - before
	bench := func(name string, do func(b *testing.B, turn int)) {
		b.Run(name, func(b *testing.B) {
			c.busy = 0
			for turn := 0; b.Loop(); turn++ {
				do(b, turn)
			}
			b.ReportMetric(float64(c.busy.Milliseconds())/float64(b.N), "cpu-ms/op")
			b.ReportMetric(float64(learned.Milliseconds()), "learn-cpu-ms")
			b.ReportMetric(float64(bytes>>20), "MiB")
		})
	}
	bench("pass", func(b *testing.B, _ int) {
		if n := c.pass(); n != 0 {
			b.Fatalf("%d changes", n)
		}
	})
	bench("all ranges", func(*testing.B, int) {
		for c.pass(); c.scanCursor != nil; c.pass() {
		}
	})
	bench("survey", func(b *testing.B, _ int) {
		began, all := used(), &Survey{}
		for of := catalogue.RangesSpan(); ; of.Start = all.Next {
			if all.Add(c.Survey(of, minute)); all.Next == nil {
				break
			}
		}
		if c.busy += used() - began; all.Ranges != largeRanges || all.Leaderless.Count != 0 {
			b.Fatalf("%+v", all)
		}
	})
	// Of 10,000 ranges that have changed, 2,000 have a new replica, the most that the nodes take at
	// a time.
	bench("pass after 1% changed", func(b *testing.B, turn int) {
		b.StopTimer()
		for i := turn % 100; i < largeRanges; i += 100 {
			if i%500 < 100 {
				c.place(i, 2, 0, 7, 77, 500)
			} else {
				c.place(i, 4, 0, 7, 78)
			}
		}
		runtime.GC()
		b.StartTimer()
		if n := c.pass(); n < largeRanges/500 {
			b.Fatalf("%d changes", n)
		}
		b.StopTimer()
		for i := turn % 100; i < largeRanges; i += 100 {
			c.place(i, 1, 0, 7, 77)
		}
		now := c.busy
		c.pass()
		c.busy = now
		b.StartTimer()
	})
}

// BenchmarkTopics measures a full pass at 1,000 nodes, for 100,000 ranges in topics of several
// sizes.
func BenchmarkTopics(b *testing.B) {
	for _, perTopic := range []int{1, 5, 1000} {
		b.Run(fmt.Sprint("ranges=", perTopic), func(b *testing.B) {
			before := heap()
			c := newLarge(100_000, perTopic)
			bytes := heap() - before
			for b.Loop() {
				c.nodesChanged = true
				if n := c.pass(); n != 0 {
					b.Fatalf("%d changes", n)
				}
			}
			b.ReportMetric(float64(c.busy.Milliseconds())/float64(b.N), "cpu-ms/op")
			b.ReportMetric(float64(bytes>>20), "MiB")
		})
	}
}
