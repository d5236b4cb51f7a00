package transport

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// echo answers calls; what it gets back, it counts down.
type echo struct {
	g       *Links
	replies chan int
}

func (e *echo) Receive(from base.NodeID, msgs []wire.Message) {
	var answers []wire.Message
	for _, m := range msgs {
		if m.Call != nil {
			answers = append(answers, wire.Message{Reply: &wire.Reply{ID: m.Call.ID, Body: m.Call.Body}})
		}
	}
	if len(answers) > 0 {
		e.g.Send(from, ClassCalls, answers...)
	} else {
		e.replies <- len(msgs)
	}
}

// BenchmarkEcho measures calls and their replies between two nodes over loopback, with a number
// of calls in flight.
func BenchmarkEcho(b *testing.B) {
	for _, carrier := range []Carrier{TCP, GRPC, HTTP} {
		for _, inFlight := range []int{1, 64, 1024} {
			b.Run(fmt.Sprintf("%s/in flight %d", carrier, inFlight), func(b *testing.B) {
				benchmarkEcho(b, carrier, inFlight)
			})
		}
	}
}

func benchmarkEcho(b *testing.B, carrier Carrier, inFlight int) {
	var addresses [3]string
	var nodes [3]*echo
	for id := 1; id <= 2; id++ {
		e := &echo{replies: make(chan int, 4096)}
		var err error
		e.g, err = NewLinks(Options{
			Self: base.NodeDescriptor{Node: base.NodeID(id)}, Cluster: base.ClusterID{1}, Handler: e, Carrier: carrier,
			Resolve: func(n base.NodeID) (string, bool) { return addresses[n], true },
		})
		if err != nil {
			b.Fatal(err)
		}
		addresses[id], nodes[id] = listen(b, e.g), e
	}
	body := make([]byte, 128)
	a := nodes[1]
	b.ReportAllocs()
	b.ResetTimer()
	for sent, answered := 0, 0; answered < b.N; {
		for sent < b.N && sent-answered < inFlight {
			a.g.Send(2, ClassCalls, wire.Message{
				Call: &wire.Call{ID: uint64(sent), Method: wire.MethodPropose, Body: body},
			})
			sent++
		}
		answered += <-a.replies
	}
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "calls/s")
}
