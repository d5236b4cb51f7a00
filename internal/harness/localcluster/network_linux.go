package localcluster

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
)

// Network gives each node a network namespace, with a link to a bridge in the namespace of this
// process. The namespaces have no names, so the kernel removes them when their last process exits,
// however that happens. Nodes are numbered from 1.
type Network struct {
	namespaces []*os.File // an open file keeps its namespace alive
}

const (
	bridge     = "br0"
	bridgeHost = 254
	nodeDevice = "eth0" // the node's end of its link
)

// bridgePort returns the name of the bridge's end of a node's link.
func bridgePort(node int) string { return fmt.Sprintf("node%d", node) }

func hostAddress(node int) string { return fmt.Sprintf("10.77.0.%d", node) }

// CheckNetworkSupport returns an error if this process lacks a privilege or a program that a
// Network needs.
func CheckNetworkSupport() error {
	if os.Geteuid() != 0 {
		return errors.New("network namespaces need root")
	}
	for _, need := range []struct{ program, debian string }{
		{"ip", "iproute2"}, {"tc", "iproute2"}, {"nsenter", "util-linux"},
	} {
		if _, err := exec.LookPath(need.program); err != nil {
			return fmt.Errorf("%s is not in PATH: install the Debian package %s", need.program, need.debian)
		}
	}
	return nil
}

// NewNetwork creates a network that lasts until this process exits. The process must have been
// started in a new network namespace, so that the machine's own network stays unchanged.
func NewNetwork(nodes int) (*Network, error) {
	if err := checkNamespaceUnused(); err != nil {
		return nil, err
	}
	if err := runAll(
		"ip link set lo up",
		"ip link add "+bridge+" type bridge",
	); err != nil {
		return nil, err
	}
	if err := configureHost("", bridge, bridgeHost); err != nil {
		return nil, err
	}
	n := &Network{}
	for range nodes {
		if err := n.addNode(); err != nil {
			return nil, err
		}
	}
	return n, nil
}

func checkNamespaceUnused() error {
	devices, err := net.Interfaces()
	if err != nil {
		return err
	}
	for _, device := range devices {
		if device.Flags&net.FlagUp != 0 {
			return fmt.Errorf("the process must have a new network namespace, but %s is already up", device.Name)
		}
	}
	return nil
}

func (n *Network) addNode() error {
	namespace, err := newNamespace()
	if err != nil {
		return fmt.Errorf("creating a network namespace: %w", err)
	}
	n.namespaces = append(n.namespaces, namespace)
	node := len(n.namespaces)
	if err := runAll(
		fmt.Sprintf("ip link add %s type veth peer name %s netns %s", bridgePort(node), nodeDevice, n.path(node)),
		fmt.Sprintf("ip link set %s master %s up", bridgePort(node), bridge),
		n.prefix(node)+"ip link set lo up",
	); err != nil {
		return err
	}
	return configureHost(n.prefix(node), nodeDevice, node)
}

// configureHost gives a device its address. The prefix of the commands selects the namespace.
func configureHost(prefix, device string, host int) error {
	return runAll(
		// With segmentation offload, a link would count and drop up to 64 KiB as one packet.
		prefix+"ip link set "+device+" gso_max_segs 1 up",
		prefix+"ip address add "+hostAddress(host)+"/24 dev "+device+" noprefixroute",
		// Results must not depend on the machine's default congestion control.
		prefix+"ip route add "+hostAddress(0)+"/24 dev "+device+" congctl cubic",
	)
}

func newNamespace() (namespace *os.File, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // never unlocked, so that no other goroutine gets this thread
		err = syscall.Unshare(syscall.CLONE_NEWNET)
		if err == nil {
			namespace, err = os.Open("/proc/thread-self/ns/net")
		}
	}()
	<-done
	return namespace, err
}

// Hosts returns the address of each node, for Options.Hosts.
func (n *Network) Hosts() []string {
	hosts := make([]string, len(n.namespaces))
	for i := range hosts {
		hosts[i] = hostAddress(i + 1)
	}
	return hosts
}

// Attach makes a process start in the namespace of a node.
func (n *Network) Attach(node int, p *Process) {
	plain := p.Command
	p.Command = func() (string, []string) {
		program, args := plain()
		return "nsenter", append([]string{"--net=" + n.path(node), program}, args...)
	}
}

// path returns the path under which other programs find the namespace of a node.
func (n *Network) path(node int) string {
	return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), n.namespaces[node-1].Fd())
}

// prefix returns the start of a command line that runs in the namespace of a node.
func (n *Network) prefix(node int) string { return "nsenter --net=" + n.path(node) + " " }

// runAll runs command lines until one fails. Their arguments must not contain spaces.
func runAll(lines ...string) error {
	for _, line := range lines {
		words := strings.Fields(line)
		out, err := exec.Command(words[0], words[1:]...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%s: %w: %s", line, err, out)
		}
	}
	return nil
}
