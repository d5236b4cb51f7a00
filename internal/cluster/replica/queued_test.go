package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
)

func TestLeaderProlongsWriteOnlyWhileItSeesProgress(t *testing.T) {
	const tick, timeout = 100 * time.Millisecond, 2500 * time.Millisecond
	for name, tc := range map[string]struct {
		progress, leads time.Duration // how long other ranges commit, and the replica is the leader
		atLeast, atMost time.Duration // until the write fails
	}{
		"no progress":      {0, time.Hour, timeout, 2 * timeout},
		"progress ends":    {10 * time.Second, time.Hour, 10 * time.Second, 15 * time.Second},
		"leadership ends":  {time.Hour, 10 * time.Second, 10 * time.Second, 13 * time.Second},
		"progress goes on": {time.Hour, time.Hour, MaxQueuedTime, MaxQueuedTime + 2*timeout},
	} {
		progress := new(Progress)
		g := newRig(t, 2, func(o *Options) { o.Progress = progress })
		g.serve()
		began := g.now
		p, o := proposal(put("a", "1"))
		p.Until = began.Add(timeout)
		p.Queued = func(now clock.Mono) clock.Mono { return now.Add(timeout) }
		g.turn(p)
		g.grant(1 << 30)
		for o.done == 0 && g.now.Sub(began) < time.Minute {
			if g.now.Sub(began) < tc.progress {
				progress.at.Store(int64(g.now))
			}
			g.m.st.IsLeader = g.now.Sub(began) < tc.leads
			g.tick(tick)
		}
		if took := g.now.Sub(began); o.kind() != fault.UnknownOutcome || took < tc.atLeast || took > tc.atMost {
			t.Errorf("%s: the write was %v after %s", name, o, took)
		}
	}
}

func TestCommitCountsAsProgress(t *testing.T) {
	progress := new(Progress)
	g := newRig(t, 2, func(o *Options) { o.Progress = progress })
	g.serve()
	g.tick(time.Second)
	g.do(put("a", "1"), 1<<30)
	if at := clock.Mono(progress.at.Load()); at != g.now {
		t.Errorf("the last progress was at %d instead of %d", at, g.now)
	}
}
