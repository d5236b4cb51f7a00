//go:build e2e && linux && amd64

package chaos

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/chaos/wallclock"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// stroke is a planned fault. Strike starts it, waits, ends it, and returns the proof that it
// happened. Without proof it fails.
type stroke struct {
	kind, text string
	strike     func(*chaos) (proof string, err error)
}

// role says which node a fault hits, by what the node does at that moment.
type role string

const (
	oracle    role = "the system range's leader"
	orderer   role = "the default range's leader"
	handsOut  role = "the leader of a topic's range"
	bystander role = "a node that leads neither the system range nor the default range"
)

// deck returns strokes in random order. The first ones include each kind.
func deck(r *rand.Rand, long bool) []stroke {
	roles := []role{oracle, orderer, handsOut, bystander}
	r.Shuffle(len(roles), func(i, j int) { roles[i], roles[j] = roles[j], roles[i] })
	most := 8 * time.Second
	if long {
		most = 30 * time.Second
	}
	lasting := func(low, high time.Duration) time.Duration {
		return (low + time.Duration(r.Int64N(int64(high-low)))).Truncate(100 * time.Millisecond)
	}
	step := func() time.Duration {
		steps := []time.Duration{
			300 * time.Millisecond, -400 * time.Millisecond, 3 * time.Second, -7 * time.Second, time.Hour, -time.Hour,
			72 * time.Hour,
		}
		return steps[r.IntN(len(steps))]
	}
	first := []stroke{
		kill(roles[0], lasting(2*time.Second, 4*time.Second)),
		freeze(roles[1], lasting(time.Second, most)),
		partition(orderer, lasting(3*time.Second, most)), // it might answer reads with old data
		oneWay(roles[3], r.IntN(2) == 0, lasting(2*time.Second, most)),
		loss(5+r.IntN(26), lasting(2*time.Second, most)),
		clockStep(roles[r.IntN(4)], step(), r.IntN(2) == 0, lasting(time.Second, 3*time.Second)),
		terminate(roles[r.IntN(4)], lasting(time.Second, 3*time.Second)),
	}
	rest := []stroke{
		killAll(),
		kill(roles[1], lasting(2*time.Second, 4*time.Second)),
		kill(roles[2], lasting(2*time.Second, 4*time.Second)),
		kill(roles[3], lasting(2*time.Second, 4*time.Second)),
		freeze(roles[0], lasting(time.Second, most)),
		partition(roles[2], lasting(2*time.Second, most)),
		oneWay(roles[0], r.IntN(2) == 0, lasting(2*time.Second, most)),
		clockStep(oracle, step(), true, lasting(time.Second, 3*time.Second)),
	}
	for _, part := range [][]stroke{first, rest} {
		r.Shuffle(len(part), func(i, j int) { part[i], part[j] = part[j], part[i] })
	}
	return slices.Concat(first, rest)
}

func kill(who role, down time.Duration) stroke {
	return stroke{"kill -9", fmt.Sprintf("kill -9 of %s, down for %v", who, down), func(c *chaos) (string, error) {
		n := c.victim(who)
		proof, err := killed(n)
		if err != nil {
			return "", err
		}
		c.pause(down)
		return proof, n.Start()
	}}
}

// killed kills a node. The proof is how the process ended.
func killed(n *localcluster.Node) (string, error) {
	pid := n.PID()
	n.Kill()
	return endedByKill(n, pid)
}

func endedByKill(n *localcluster.Node, pid int) (string, error) {
	if byKill(n.ExitError()) {
		return fmt.Sprintf("node %d, pid %d, ended by signal 9", n.Index, pid), nil
	}
	return "", fmt.Errorf("node %d, pid %d, did not end by signal 9: %v", n.Index, pid, n.ExitError())
}

// byKill says whether a process ended by kill -9.
func byKill(ended error) bool {
	var exit *exec.ExitError
	if !errors.As(ended, &exit) {
		return false
	}
	status, ok := exit.Sys().(syscall.WaitStatus)
	return ok && status.Signaled() && status.Signal() == syscall.SIGKILL
}

func killAll() stroke {
	return stroke{"kill all", "kill -9 of all nodes at once", func(c *chaos) (string, error) {
		var pids []int
		for _, n := range c.Nodes {
			pids = append(pids, n.PID())
		}
		c.KillAll()
		var proofs []string
		for i, n := range c.Nodes {
			proof, err := endedByKill(n, pids[i])
			if err != nil {
				return "", err
			}
			proofs = append(proofs, proof)
		}
		return strings.Join(proofs, "; "), c.StartAll()
	}}
}

// terminateAll stops all nodes at the same time, so that the last ones have no majority to hand
// anything to.
func terminateAll() stroke {
	return stroke{"SIGTERM", "SIGTERM to all nodes at once", func(c *chaos) (string, error) {
		ctx, began := poll.Context(c.t, 30*time.Second), time.Now()
		ended := make([]error, len(c.Nodes))
		var all sync.WaitGroup
		for i, n := range c.Nodes {
			all.Go(func() { ended[i] = n.Stop(ctx) })
		}
		all.Wait()
		if err := errors.Join(ended...); err != nil {
			return "", err
		}
		return fmt.Sprintf("all exited with 0 after %v", time.Since(began).Round(time.Millisecond)), c.StartAll()
	}}
}

func terminate(who role, down time.Duration) stroke {
	return stroke{"SIGTERM", fmt.Sprintf("SIGTERM to %s, down for %v", who, down), func(c *chaos) (string, error) {
		n := c.victim(who)
		pid, began := n.PID(), time.Now()
		if err := n.Stop(poll.Context(c.t, 20*time.Second)); err != nil {
			return "", fmt.Errorf("node %d after SIGTERM: %w", n.Index, err)
		}
		proof := fmt.Sprintf("node %d, pid %d, exited with 0 after %v",
			n.Index, pid, time.Since(began).Round(time.Millisecond))
		c.pause(down)
		return proof, n.Start()
	}}
}

func freeze(who role, lasting time.Duration) stroke {
	return stroke{"SIGSTOP", fmt.Sprintf("SIGSTOP to %s for %v", who, lasting), func(c *chaos) (string, error) {
		n := c.victim(who)
		pid := n.PID()
		n.Pause()
		defer n.Resume()
		if err := awaitState(pid, "T"); err != nil {
			return "", err
		}
		began := time.Now()
		c.pause(lasting)
		if err := awaitState(pid, "T"); err != nil {
			return "", err
		}
		return fmt.Sprintf("node %d, pid %d, was in state T for %v",
			n.Index, pid, time.Since(began).Round(time.Millisecond)), nil
	}}
}

// awaitState waits some seconds until a process is in a state.
func awaitState(pid int, want string) error {
	for range 600 {
		<-time.After(5 * time.Millisecond)
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			return err
		}
		if _, state, _ := bytes.Cut(stat, []byte(") ")); strings.HasPrefix(string(state), want) {
			return nil
		}
	}
	return fmt.Errorf("process %d is not in state %s", pid, want)
}

func partition(who role, lasting time.Duration) stroke {
	return stroke{"partition", fmt.Sprintf("%s cut off from all others for %v", who, lasting),
		func(c *chaos) (string, error) {
			n := c.victim(who)
			bad := make(map[link]int)
			for _, other := range c.others(n) {
				bad[link{n.Index, other}], bad[link{other, n.Index}] = 100, 100
			}
			return c.spoil(bad, lasting)
		}}
}

// oneWay cuts a node off in one direction. If mute, it hears the others but they don't hear it.
// Otherwise it is the other way round.
func oneWay(who role, mute bool, lasting time.Duration) stroke {
	text := fmt.Sprintf("%s hears none of the others, which hear it, for %v", who, lasting)
	if mute {
		text = fmt.Sprintf("%s is heard by none of the others, which it hears, for %v", who, lasting)
	}
	return stroke{"one-way cut", text, func(c *chaos) (string, error) {
		n := c.victim(who)
		bad := make(map[link]int)
		for _, other := range c.others(n) {
			out, in := link{n.Index, other}, link{other, n.Index}
			if mute {
				bad[out], bad[in] = 100, 0
			} else {
				bad[out], bad[in] = 0, 100
			}
		}
		return c.spoil(bad, lasting)
	}}
}

func loss(percent int, lasting time.Duration) stroke {
	return stroke{"loss", fmt.Sprintf("%d %% of the packets between nodes lost for %v", percent, lasting),
		func(c *chaos) (string, error) {
			bad := make(map[link]int)
			for _, n := range c.Nodes {
				for _, other := range c.others(n) {
					bad[link{n.Index, other}] = percent
				}
			}
			return c.spoil(bad, lasting)
		}}
}

// spoil makes links bad for a time. The proof is the counters of nftables.
func (c *chaos) spoil(bad map[link]int, lasting time.Duration) (string, error) {
	if err := c.net.worsen(bad); err != nil {
		return "", err
	}
	c.pause(lasting)
	seen, err := c.net.heal()
	if err != nil {
		return "", err
	}
	return proveLoss(bad, seen)
}

// proveLoss checks that the fault dropped packets, that each cut link let none through, and that
// packets passed on the links that were meant to work. A single link may have been idle: two nodes
// that lead no range have nothing to send to each other.
func proveLoss(bad map[link]int, seen map[link]counts) (string, error) {
	var proofs []string
	var dropped, passed int
	var leaked, open bool
	for l, percent := range bad {
		s := seen[l]
		proofs = append(proofs, fmt.Sprintf("%v dropped %d passed %d", l, s.dropped, s.passed))
		dropped, passed = dropped+s.dropped, passed+s.passed
		leaked = leaked || percent == 100 && s.passed > 0
		open = open || percent < 100
	}
	slices.Sort(proofs)
	proof := "packets by nft: " + strings.Join(proofs, ", ")
	if dropped == 0 || leaked || open && passed == 0 {
		return "", fmt.Errorf("the links were to lose these percentages: %v; %s", bad, proof)
	}
	return proof, nil
}

// clockStep changes the wall clock of a node. With takeover it then kills the oracle, so that a
// new one takes its anchor while the clock is wrong. At the end it corrects the clock.
func clockStep(who role, offset time.Duration, takeover bool, lasting time.Duration) stroke {
	text := fmt.Sprintf("wall clock of %s steps by %v for %v", who, offset, lasting)
	if takeover {
		text += ", and the oracle is killed meanwhile, unless it is that node's"
	}
	return stroke{"clock step", text, func(c *chaos) (string, error) {
		n := c.victim(who)
		if err := wallclock.Set(n.PID(), offset); err != nil {
			return "", err
		}
		proof, err := c.seenOff(n, offset)
		if err != nil {
			return "", err
		}
		c.pause(lasting)
		if takeover {
			if leader := c.Leader(base.SystemRange); leader != n {
				how, err := killed(leader)
				if err != nil {
					return "", err
				}
				proof += "; then " + how
				c.Leader(base.SystemRange)
				c.pause(lasting)
				if err := leader.Start(); err != nil {
					return "", err
				}
			}
		}
		return proof, wallclock.Set(n.PID(), 0)
	}}
}

var offsetMetric = regexp.MustCompile(`(?m)^almanac_oracle_clock_offset_seconds\{node="(\d+)"\} (\S+)$`)

// seenOff waits until the oracle reports that the node's wall clock is off by offset. If the
// offset is at least some seconds, the Date header of the node's HTTP server must show it too.
func (c *chaos) seenOff(n *localcluster.Node, offset time.Duration) (string, error) {
	id := c.nodeID(n)
	said := "nothing"
	for range 150 {
		for _, m := range c.Nodes {
			page, _, err := httpGet("http://" + m.HTTP + "/metrics")
			if err != nil {
				continue
			}
			for _, match := range offsetMetric.FindAllStringSubmatch(page, -1) {
				seconds, err := strconv.ParseFloat(match[2], 64)
				if err != nil || match[1] != strconv.FormatUint(id, 10) {
					continue
				}
				said = fmt.Sprintf("node %d's oracle: node %d is %+.3f s off", m.Index, n.Index, seconds)
				if seen := time.Duration(seconds * float64(time.Second)); (seen - offset).Abs() > min(offset.Abs()/2,
					time.Second) {
					continue
				}
				if offset.Abs() < 2*time.Second {
					return said, nil
				}
				_, date, err := httpGet("http://" + n.HTTP + "/metrics")
				if ahead := time.Until(date); err == nil && (ahead-offset).Abs() < 2*time.Second {
					return fmt.Sprintf("%s; its own clock reads %s", said, date.Format(time.DateTime)), nil
				}
			}
		}
		c.pause(100 * time.Millisecond)
	}
	return "", fmt.Errorf("no oracle sees node %d's clock %v off; last said: %s", n.Index, offset, said)
}

// httpGet returns a page and the time in the server's Date header.
func httpGet(url string) (page string, date time.Time, err error) {
	cl := http.Client{Timeout: time.Second}
	r, err := cl.Get(url)
	if err != nil {
		return "", date, err
	}
	defer r.Body.Close()
	b, err := io.ReadAll(r.Body)
	if err != nil {
		return "", date, err
	}
	date, err = http.ParseTime(r.Header.Get("Date"))
	return string(b), date, err
}
