package allocator

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// grow runs five minutes, in which the topic's first range has one write per second for `busy`
// seconds of each `period`. It returns the partitions at which the topic has split.
func (s *simulated) grow(topic base.TopicID, busy, period int) (cuts []base.Partition) {
	for second := range 300 {
		s.alter(s.rangesOf(topic)[0].Range, func(r *Replica) {
			r.Load = 0
			if second%period < busy {
				r.Load = 1
			}
		})
		splits := s.passAfter(time.Second).Growing()
		if len(splits) == 0 {
			continue
		}
		at, err := keys.DecodePartition(splits[0].Key)
		if err != nil || at.Topic != topic || len(splits) > 1 || second < 60 {
			s.t.Fatalf("after %d s, the splits are %v (%v)", second, splits, err)
		}
		s.split(topic, at.Partition)
		cuts = append(cuts, at.Partition)
	}
	return cuts
}

func TestActiveTopicGrowsWithItsCluster(t *testing.T) {
	all := []base.Partition{4, 12, 20, 2}
	wide := catalogue.Topic{Partitions: 24}
	for name, x := range map[string]struct {
		topic  catalogue.Topic
		change func(*simulated)
		pause  int // seconds without writes, after every 40 with writes
		want   []base.Partition
	}{
		"steady writes":  {topic: wide, want: all},
		"short pauses":   {topic: wide, pause: 15, want: all},
		"long pauses":    {topic: wide, pause: 30},
		"chain":          {topic: catalogue.Topic{Partitions: 24, Protocol: base.ProtocolChain}, want: all},
		"few partitions": {topic: catalogue.Topic{Partitions: 4}, want: []base.Partition{3}},
		"constraint":     {topic: catalogue.Topic{Partitions: 24, Domains: catalogue.Domains{In: "zone=a"}}},
		"dead node":      {topic: wide, change: func(s *simulated) { s.down[7] = true }, want: all[:3]},
		"no scan":        {topic: wide, pause: 15, change: func(s *simulated) { s.scanLimit = 0 }, want: all},
		"split-load 0":   {topic: wide, change: func(s *simulated) { s.SplitLoad = 0 }},
		"no memory": {topic: wide, change: func(s *simulated) {
			for _, n := range s.Nodes {
				n.Capacity.MemoryLimit = 1000
			}
		}},
		"restore": {topic: wide, change: func(s *simulated) {
			s.alter(10, func(r *Replica) { r.Restoring = true })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			s := simulate(t, 0, 0)
			s.SplitLoad = 20_000
			for range 3 {
				s.joinAt(zone(0))
			}
			topic := s.create(x.topic)
			for range 10 {
				s.create(wide) // These stay quiet.
			}
			for range 4 {
				s.joinAt(zone(1))
			}
			if x.change != nil {
				x.change(s)
			}
			if got := s.grow(topic, 40, 40+x.pause); !slices.Equal(got, x.want) {
				t.Errorf("the topic has split at %v, want %v", got, x.want)
			}
		})
	}
}
