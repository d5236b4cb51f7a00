// Package localcluster runs a cluster of real processes on this machine, for the demo, for
// tests that kill nodes, and for comparisons with other systems. It manages ports, directories
// and processes.
package localcluster

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// Options configures a cluster.
type Options struct {
	Binary string   // path of the almanac binary
	Dir    string   // parent of the nodes' data directories and log files
	Nodes  int      // default 3
	Memory string   // --memory of each node; default 512MiB
	Args   []string // additional flags for every node
	Zones  int      // if set, the nodes are assigned to this many zones in turn
	// Founders, if set, limits --join to that many nodes. The others join after the initialization.
	Founders int
	// BasePort is the client port of the first node. That node uses BasePort+1 for peers and
	// BasePort+2 for HTTP. The second node starts at BasePort+10, and so on. If BasePort is 0 or
	// one of the ports is in use, New chooses free ports.
	BasePort int
	// Hosts has one host address per node. If it is set, each node listens on the default ports of
	// its host. Otherwise all nodes listen on the loopback address, on ports derived from BasePort.
	Hosts []string
}

// Cluster is a set of processes, one for each node. It is safe for concurrent use.
type Cluster struct {
	opts  Options
	Nodes []*Node
	// Moved is set if New chose other ports, because a port derived from BasePort was in use.
	Moved bool
}

// Node is one node of the cluster. Its process may or may not be running.
type Node struct {
	Process
	Index   int // starts at 1
	Address string
	Peer    string
	HTTP    string
	Dir     string

	cluster *Cluster
}

// New prepares a cluster. It starts no process.
func New(o Options) (*Cluster, error) {
	o.Nodes, o.Memory = cmp.Or(o.Nodes, 3), cmp.Or(o.Memory, "512MiB")
	c := &Cluster{opts: o}
	if len(o.Hosts) > 0 {
		for _, host := range o.Hosts[:o.Nodes] {
			c.addNode(host, []int{7400, 7401, 7402})
		}
		return c, nil
	}
	ports, moved, err := choosePorts(o.BasePort, o.Nodes)
	if err != nil {
		return nil, err
	}
	c.Moved = moved
	for i := range o.Nodes {
		c.addNode(loopback, ports[3*i:])
	}
	return c, nil
}

const loopback = "127.0.0.1"

// addNode adds a node that listens on host. It uses ports[0] for clients, ports[1] for peers and
// ports[2] for HTTP.
func (c *Cluster) addNode(host string, ports []int) *Node {
	addr := func(n int) string { return net.JoinHostPort(host, strconv.Itoa(ports[n])) }
	index := len(c.Nodes) + 1
	dir := filepath.Join(c.opts.Dir, fmt.Sprintf("node%d", index))
	n := &Node{
		Index: index, Address: addr(0), Peer: addr(1), HTTP: addr(2), Dir: dir, cluster: c,
	}
	n.Process = Process{LogPath: dir + ".log", Command: n.command}
	c.Nodes = append(c.Nodes, n)
	return n
}

// Add adds a node to the cluster but does not start it. The new node's --join flag lists the other
// nodes. Add must not be called concurrently with other methods.
func (c *Cluster) Add() (*Node, error) {
	base := 0
	if c.opts.BasePort != 0 && !c.Moved {
		base = c.opts.BasePort + 10*len(c.Nodes)
	}
	ports, _, err := choosePorts(base, 1)
	if err != nil {
		return nil, err
	}
	return c.addNode(loopback, ports), nil
}

// choosePorts returns three ports for each node, starting at the port number `base`. If base is 0
// or one of those ports is in use, choosePorts picks random free ports instead.
func choosePorts(base, nodes int) (ports []int, moved bool, err error) {
	if base != 0 {
		for i := range nodes {
			for j := range 3 {
				ports = append(ports, base+10*i+j)
			}
		}
		if allFree(ports) {
			return ports, false, nil
		}
	}
	ports, err = FreePorts(3 * nodes)
	return ports, base != 0, err
}

// reservedPorts prevents FreePorts from returning a port twice, even in different processes. An
// assigned port can appear free while its node is starting or temporarily down. FreePorts therefore
// reserves each port number by binding a UDP socket to it until this process exits. The UDP sockets
// do not affect the nodes, which use TCP.
var reservedPorts struct {
	sync.Mutex
	sockets []net.PacketConn
}

// FreePorts returns n distinct free ports on the loopback address. The ports are below the
// operating system's ephemeral port range, so no outgoing connection can occupy them before the
// caller starts listening.
func FreePorts(n int) ([]int, error) {
	reservedPorts.Lock()
	defer reservedPorts.Unlock()
	var ports []int
	for attempts := 0; len(ports) < n; attempts++ {
		if attempts == 100*n {
			return nil, fmt.Errorf("not enough free ports on the loopback address: found only %d in %d attempts",
				len(ports), attempts)
		}
		port := 10_000 + rand.N(20_000)
		socket, err := net.ListenPacket("udp", fmt.Sprintf("127.0.0.1:%d", port))
		if err != nil {
			continue
		}
		if !allFree([]int{port}) {
			socket.Close()
			continue
		}
		reservedPorts.sockets = append(reservedPorts.sockets, socket)
		ports = append(ports, port)
	}
	return ports, nil
}

func allFree(ports []int) bool {
	for _, p := range ports {
		l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", p))
		if err != nil {
			return false
		}
		l.Close()
	}
	return true
}

// Endpoints returns the client addresses of all nodes, formatted as a value for the --endpoints
// flag.
func (c *Cluster) Endpoints() string {
	list := make([]string, len(c.Nodes))
	for i, n := range c.Nodes {
		list[i] = n.Address
	}
	return strings.Join(list, ",")
}

// StartAll starts every node that is down.
func (c *Cluster) StartAll() error {
	for _, n := range c.Nodes {
		if err := n.Start(); err != nil {
			return err
		}
	}
	return nil
}

// StopAll stops every node gracefully. It kills the nodes that are still running when ctx is done.
func (c *Cluster) StopAll(ctx context.Context) {
	var wg sync.WaitGroup
	for _, n := range c.Nodes {
		wg.Go(func() { _ = n.Stop(ctx) })
	}
	wg.Wait()
}

// KillAll kills all nodes at once, as if the power failed.
func (c *Cluster) KillAll() {
	for _, n := range c.Nodes {
		n.signal(syscall.SIGKILL)
	}
	for _, n := range c.Nodes {
		n.wait(context.Background())
	}
}

// command returns the command that runs the node.
func (n *Node) command() (program string, args []string) {
	var peers []string
	if len(n.cluster.Nodes) > 1 {
		for _, m := range n.cluster.Nodes[:cmp.Or(n.cluster.opts.Founders, len(n.cluster.Nodes))] {
			peers = append(peers, m.Peer)
		}
	}
	// Even an empty --join overrides ALMANAC_JOIN, which may name one of the user's real clusters.
	args = []string{"start", "--data-dir", n.Dir, "--listen", n.Address, "--peer", n.Peer, "--http", n.HTTP,
		"--memory", n.cluster.opts.Memory, "--join", strings.Join(peers, ",")}
	if zones := n.cluster.opts.Zones; zones > 0 {
		args = append(args, "--locality", fmt.Sprintf("zone=z%d", (n.Index-1)%zones+1))
	}
	return n.cluster.opts.Binary, append(args, n.cluster.opts.Args...)
}

// AcceptsConnections reports whether the node accepts client connections.
func (n *Node) AcceptsConnections() bool {
	conn, err := net.DialTimeout("tcp", n.Address, 200*time.Millisecond)
	if err != nil {
		return false
	}
	conn.Close()
	return true
}
