package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/localpostgres"
)

// system is a system that the benchmark compares.
type system string

const (
	almanac       system = "Almanac"
	byGRPC        system = "Almanac, gRPC between nodes"
	byHTTP        system = "Almanac, HTTP between nodes"
	sampled       system = "Almanac, default sampling"
	allSampled    system = "Almanac, every request traced"
	deadCollector system = "Almanac, unresponsive collector"
	withAccess    system = "Almanac, access control"
	withLimits    system = "Almanac, limits not reached"
	moreMemory    system = "Almanac, 1 GiB of memory"
	oneNode       system = "Almanac, 1 node"
	fiveNodes     system = "Almanac, 5 nodes"
	hundredNodes  system = "Almanac, 100 nodes"
	earlier       system = "before" // Almanac, built from the commit of -against
	etcd          system = "etcd"
	nats          system = "NATS"
	river         system = "River" // on PostgreSQL
	packing       system = "Almanac, cronos-send-batches"
	cronosDB      system = "CronosDB"
	oneCronosDB   system = "CronosDB, 1 node"
	external      system = "another program" // which starts its own servers
)

// nodes is the number of nodes in a cluster, unless the name of its system has another.
const nodes = 3

// maxFounders limits the nodes that form a cluster, because each of them polls all others until
// then. Further nodes start afterwards.
const maxFounders = 5

// programs are the paths of the binaries.
type programs struct {
	almanac, earlier, etcd, nats string
	postgres                     string // a directory; empty if PostgreSQL is not installed
	cronosDB                     string // a directory; empty unless the flag -cronosdb names it
}

// sourceRoot returns the top folder of the repository.
func sourceRoot(ctx context.Context) (string, error) {
	return output(ctx, "", "go", "list", "-m", "-f", "{{.Dir}}", "github.com/almanacdb/almanac")
}

// buildAgainst builds two Almanac binaries into dir: one from the working tree at root, and one
// from the given commit.
func buildAgainst(ctx context.Context, root, commit, dir string) (programs, error) {
	p := programs{almanac: filepath.Join(dir, "almanac"), earlier: filepath.Join(dir, "earlier")}
	then := filepath.Join(dir, "source")
	commit, err := output(ctx, root, "git", "rev-parse", "--verify", commit+"^{commit}")
	if err != nil {
		return p, err
	}
	for _, step := range []struct {
		dir  string
		args []string
	}{
		{root, []string{"git", "clone", "--quiet", "--shared", "--no-checkout", ".", then}},
		{then, []string{"git", "checkout", "--quiet", "--detach", commit}},
		{then, []string{"env", "CGO_ENABLED=0", "go", "build", "-trimpath", "-o", p.earlier, "./cmd/almanac"}},
		{root, []string{"env", "CGO_ENABLED=0", "go", "build", "-trimpath", "-o", p.almanac, "./cmd/almanac"}},
	} {
		if _, err := output(ctx, step.dir, step.args[0], step.args[1:]...); err != nil {
			return p, err
		}
	}
	return p, os.RemoveAll(then)
}

// build builds all binaries into dir: Almanac with the command from README.md, and the other
// systems with tools/peers/build.
func build(ctx context.Context, root, dir string) (programs, error) {
	p := programs{
		almanac:  filepath.Join(dir, "almanac"),
		etcd:     filepath.Join(dir, "etcd"),
		nats:     filepath.Join(dir, "nats-server"),
		postgres: localpostgres.Find(),
	}
	if _, err := output(ctx, root, "env", "CGO_ENABLED=0", "go", "build", "-trimpath", "-o", p.almanac,
		"./cmd/almanac"); err != nil {
		return p, err
	}
	if peers := os.Getenv("ALMANAC_PEERS"); peers != "" { // use prebuilt binaries
		p.etcd, p.nats = filepath.Join(peers, "etcd"), filepath.Join(peers, "nats-server")
		return p, nil
	}
	_, err := output(ctx, root, filepath.Join(root, "tools", "peers", "build"), dir)
	return p, err
}

// versions returns the versions of the other systems.
func (p programs) versions(ctx context.Context) ([]string, error) {
	var list []string
	installed := []string{p.etcd, p.nats}
	if p.postgres != "" {
		installed = append(installed, filepath.Join(p.postgres, "postgres"))
	}
	for _, program := range installed {
		v, err := output(ctx, "", program, "--version")
		if err != nil {
			return nil, err
		}
		first, _, _ := strings.Cut(v, "\n")
		list = append(list, first)
	}
	return list, nil
}

// cluster is a running cluster of one system, started with empty data directories.
type cluster struct {
	system    system
	dir       string
	size      int                   // number of nodes
	args      []string              // additional flags for Almanac nodes
	local     *localcluster.Cluster // nil for other systems than Almanac
	nodes     []*localcluster.Process
	endpoints []string     // client addresses, one for each node
	http      []string     // HTTP addresses of the nodes of Almanac or CronosDB
	dataDirs  []string     // of Almanac nodes
	collector net.Listener // receives traces; nil if tracing is off
}

// start starts a new cluster and waits until it serves requests.
func (p programs) start(ctx context.Context, s system, dir string) (*cluster, error) {
	c := &cluster{system: s, dir: dir, size: nodes}
	lay, ready := c.layOutAlmanac, c.formAlmanac
	founders := maxFounders // the function `ready` starts the other nodes
	switch s {
	case earlier:
		p.almanac = p.earlier
	case external:
		return c, nil
	case oneNode:
		c.size = 1
		c.args = []string{"--cronos-node-id", "node1"} // as CronosDB's load tester expects
	case fiveNodes:
		c.size = 5
	case hundredNodes:
		c.size = 100
	case moreMemory:
		c.args = []string{"--memory", "1GiB"}
	case byGRPC:
		c.args = []string{"--peer-transport", "grpc"}
	case byHTTP:
		c.args = []string{"--peer-transport", "http"}
	case sampled, allSampled, deadCollector:
		if err := c.exportTraces(); err != nil {
			return nil, err
		}
	case etcd:
		lay, ready = c.layOutEtcd, c.awaitEtcd
	case nats:
		lay, ready = c.layOutNATS, c.awaitNATS
	case oneCronosDB:
		c.size = 1
		fallthrough
	case cronosDB:
		lay, ready = c.layOutCronosDB, c.awaitCronosDB
	case river:
		lay, ready = func(p programs) error { return c.layOutPostgres(ctx, p) }, c.awaitPostgres
	}
	if err := lay(p); err != nil {
		return nil, err
	}
	for _, n := range c.nodes[:min(len(c.nodes), founders)] {
		if err := n.Start(); err != nil {
			c.stop()
			return nil, err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	err := ready(ctx)
	if err == nil && (s == withAccess || s == withLimits) {
		err = c.enableAccess(ctx)
	}
	if err != nil {
		err = fmt.Errorf("%s did not become ready: %w\nend of its first node's log:\n%s",
			s, err, c.nodes[0].LogTail(2000))
		c.stop()
		return nil, err
	}
	return c, nil
}

// stop kills the nodes. A graceful shutdown is unnecessary, because their data is discarded.
func (c *cluster) stop() {
	for _, n := range c.nodes {
		if c.system == river { // a killed PostgreSQL server leaves its shared memory behind
			quit(n)
		}
		n.Kill()
	}
	if c.collector != nil {
		_ = c.collector.Close()
	}
}

// cpu returns the CPU time that all nodes have used.
func (c *cluster) cpu() (time.Duration, error) {
	var sum time.Duration
	for _, n := range c.nodes {
		d, err := cpuTime(n.PID())
		if err != nil {
			return 0, fmt.Errorf("a node of %s: %w", c.system, err)
		}
		sum += d
	}
	return sum, nil
}

// maxResidentMemory returns the highest resident memory of any node, in bytes.
func (c *cluster) maxResidentMemory() (int64, error) {
	var maxBytes int64
	for _, n := range c.nodes {
		bytes, err := residentMemory(n.PID())
		if err != nil {
			return 0, fmt.Errorf("a node of %s: %w", c.system, err)
		}
		maxBytes = max(maxBytes, bytes)
	}
	return maxBytes, nil
}

// at returns the node that has the given client address.
func (c *cluster) at(address string) (*localcluster.Process, error) {
	for i, e := range c.endpoints {
		if e == address {
			return c.nodes[i], nil
		}
	}
	return nil, fmt.Errorf("no node of %s is at %q", c.system, address)
}

// await waits until all nodes of the cluster serve requests.
func (c *cluster) await(ctx context.Context) error {
	if c.system != etcd {
		return c.awaitAlmanac(ctx)
	}
	return c.awaitEtcd(ctx)
}

// until retries check until it succeeds or ctx is done. Each attempt times out after 2 s.
func until(ctx context.Context, check func(ctx context.Context) error) error {
	for {
		attempt, cancel := context.WithTimeout(ctx, 2*time.Second)
		err := check(attempt)
		cancel()
		if err == nil {
			return nil
		}
		if !pause(ctx, 50*time.Millisecond) {
			return errors.Join(ctx.Err(), err)
		}
	}
}

// pause waits for d. It returns false if ctx is done first.
func pause(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// addProcess adds a node.
func (c *cluster) addProcess(program string, args []string) {
	c.nodes = append(c.nodes, &localcluster.Process{
		LogPath: filepath.Join(c.dir, fmt.Sprintf("node%d.log", len(c.nodes)+1)),
		Command: func() (string, []string) { return program, args },
	})
}
