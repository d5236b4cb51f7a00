//go:build e2e && linux && amd64

package chaos

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"testing"
)

// network is a bridge in our namespace, where the clients are, and a namespace for each node
// behind it.
type network struct {
	namespaces []*os.File // node i has number i-1; an open file keeps its namespace alive
}

func host(node int) string { return fmt.Sprintf("10.77.0.%d", node) }

// newNetwork creates a network for n nodes. It disappears at the end of the test.
func newNetwork(t *testing.T, n int) *network {
	t.Helper()
	do := func(args ...string) {
		t.Helper()
		if err := run("", args...); err != nil {
			t.Fatal(err)
		}
	}
	do("ip", "link", "set", "lo", "up")
	do("ip", "link", "add", "br0", "type", "bridge")
	t.Cleanup(func() { _ = run("", "ip", "link", "del", "br0") })
	do("ip", "addr", "add", host(254)+"/24", "dev", "br0")
	do("ip", "link", "set", "br0", "up")
	net := &network{}
	for i := 1; i <= n; i++ {
		ns, err := newNamespace()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { ns.Close() })
		net.namespaces = append(net.namespaces, ns)
		port := fmt.Sprintf("node%d", i)
		do("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", path(ns))
		t.Cleanup(func() { _ = run("", "ip", "link", "del", port) })
		do("ip", "link", "set", port, "master", "br0", "up")
		do(net.within(i, "ip", "link", "set", "lo", "up")...)
		do(net.within(i, "ip", "addr", "add", host(i)+"/24", "dev", "eth0")...)
		do(net.within(i, "ip", "link", "set", "eth0", "up")...)
	}
	return net
}

// newNamespace returns a new network namespace. It uses up a thread.
func newNamespace() (*os.File, error) {
	type made struct {
		f   *os.File
		err error
	}
	c := make(chan made)
	go func() {
		runtime.LockOSThread() // never unlocked, so that no other goroutine gets this thread
		err := syscall.Unshare(syscall.CLONE_NEWNET)
		var f *os.File
		if err == nil {
			f, err = os.Open("/proc/thread-self/ns/net")
		}
		c <- made{f, err}
	}()
	m := <-c
	return m.f, m.err
}

// path returns the path under which other programs find an open file of this process.
func path(f *os.File) string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), f.Fd()) }

// within returns a command line that runs args in the namespace of a node.
func (n *network) within(node int, args ...string) []string {
	return append([]string{"nsenter", "--net=" + path(n.namespaces[node-1])}, args...)
}

// run runs a command and waits for its end.
func run(in string, args ...string) error {
	_, err := output(in, args...)
	return err
}

func output(in string, args ...string) ([]byte, error) {
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdin = strings.NewReader(in)
	out, err := cmd.Output()
	if err != nil {
		if exit, ok := errors.AsType[*exec.ExitError](err); ok {
			err = fmt.Errorf("%w: %s", err, exit.Stderr)
		}
		return nil, fmt.Errorf("%s: %w", strings.Join(args, " "), err)
	}
	return out, nil
}

// limit caps both directions of every node's link. A link queues 30 ms of packets. The nodes use
// CUBIC, because BBR starves one follower of such a link, which then needs long to catch up.
func (n *network) limit(bitsPerSecond int) error {
	bucket := fmt.Sprintf("root tbf rate %dbit burst 64k latency 30ms", bitsPerSecond)
	for i := 1; i <= len(n.namespaces); i++ {
		inside := func(line string) []string { return n.within(i, strings.Fields(line)...) }
		for _, command := range [][]string{
			strings.Fields(fmt.Sprintf("tc qdisc add dev node%d %s", i, bucket)),
			inside("tc qdisc add dev eth0 " + bucket),
			inside("ip link set eth0 gso_max_segs 1"), // The link would drop up to 64 KiB as one packet.
			inside("ip route replace " + host(0) + "/24 dev eth0 congctl cubic"),
		} {
			if err := run("", command...); err != nil {
				return err
			}
		}
	}
	return nil
}

// link is the connection from one node to another, in one direction.
type link struct{ from, to int }

func (l link) String() string { return fmt.Sprintf("%d→%d", l.from, l.to) }

// counts are the numbers of packets that arrived at the end of a bad link.
type counts struct{ dropped, passed int }

// worsen makes links bad: they lose this percentage of their packets, at random. With 0 they
// only count. All other links become good.
func (n *network) worsen(bad map[link]int) error {
	for to := range n.namespaces {
		to++
		var counters, rules strings.Builder
		for l, percent := range bad {
			if l.to != to {
				continue
			}
			fmt.Fprintf(&counters, "\tcounter dropped_%d {\n\t}\n\tcounter passed_%d {\n\t}\n", l.from, l.from)
			switch percent {
			case 0:
			case 100:
				fmt.Fprintf(&rules, "\t\tip saddr %s counter name dropped_%d drop\n", host(l.from), l.from)
			default:
				fmt.Fprintf(&rules, "\t\tip saddr %s numgen random mod 100 < %d counter name dropped_%d drop\n",
					host(l.from), percent, l.from)
			}
			fmt.Fprintf(&rules, "\t\tip saddr %s counter name passed_%d\n", host(l.from), l.from)
		}
		script := "flush ruleset\n"
		if rules.Len() > 0 {
			script += "table ip chaos {\n" + counters.String() +
				"\tchain in {\n\t\ttype filter hook input priority 0; policy accept;\n" + rules.String() + "\t}\n}\n"
		}
		if err := run(script, n.within(to, "nft", "-f", "-")...); err != nil {
			return err
		}
	}
	return nil
}

// heal makes all links good and returns the counts of the bad ones.
func (n *network) heal() (map[link]counts, error) {
	found := make(map[link]counts)
	for to := range n.namespaces {
		to++
		out, err := output("", n.within(to, "nft", "-j", "list", "counters")...)
		if err != nil {
			return nil, err
		}
		if err := parseCounters(out, to, found); err != nil {
			return nil, err
		}
	}
	return found, n.worsen(nil)
}

func parseCounters(out []byte, to int, found map[link]counts) error {
	var list struct {
		Nftables []struct {
			Counter struct {
				Name    string
				Packets int
			}
		}
	}
	if err := json.Unmarshal(out, &list); err != nil {
		return fmt.Errorf("nft's counters: %w", err)
	}
	for _, entry := range list.Nftables {
		verb, from, ok := strings.Cut(entry.Counter.Name, "_")
		if !ok {
			continue
		}
		l := link{to: to}
		if _, err := fmt.Sscan(from, &l.from); err != nil {
			return fmt.Errorf("nft's counter %q: %w", entry.Counter.Name, err)
		}
		c := found[l]
		if verb == "dropped" {
			c.dropped = entry.Counter.Packets
		} else {
			c.passed = entry.Counter.Packets
		}
		found[l] = c
	}
	return nil
}
