package raft

import (
	"testing"
	"time"
)

// timeToConfirm runs one round, and returns how long it took.
func (c *cluster) timeToConfirm(l *peer) time.Duration {
	c.step()
	began, since := c.now, c.clock(l)
	for !c.confirmed(l, since) && c.now-began < time.Second {
		c.step()
	}
	return c.now - began
}

func TestBusyLeaderAsksOnlyAQuorum(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(time.Second)
	const rounds = 100
	before := c.sent
	for range rounds {
		c.timeToConfirm(l)
	}
	if sent := c.sent - before; sent > 3*rounds { // a round to all takes four
		t.Errorf("%d rounds took %d messages", rounds, sent)
	}
}

func TestThriftyRoundSurvivesTheLossOfItsFollower(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(time.Second)
	usual := c.timeToConfirm(l)
	for range 3 { // at different distances from a regular heartbeat
		c.isolate(l.machine.rounds.fastest[0])
		if took := c.timeToConfirm(l); took <= usual || took > testTick+2*usual {
			t.Errorf("the first round took %v", took)
		}
		if took := c.timeToConfirm(l); took > usual {
			t.Errorf("the next round took %v, not %v", took, usual)
		}
		c.heal()
	}
}
