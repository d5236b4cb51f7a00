//go:build e2e && linux && amd64

package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const (
	// failoverBound is the time after a fault from which all requests must succeed.
	failoverBound = 10 * time.Second
	// faultDuration is how long the test watches a fault.
	faultDuration = 18 * time.Second
)

// cell is one run of the failover matrix. Node 1 leads the system range, node 2 leads the data
// ranges, and node 3 leads none.
type cell struct {
	*chaos
	victim  int
	healthy []int
	// processes are the victim's node and its member of etcd.
	processes []*localcluster.Process
}

// lastingFault is a row of the failover matrix.
type lastingFault struct {
	name    string
	inject  func(*cell)
	metric  string // a pattern that the victim's metrics must match
	problem string // `cluster status` must report this text, if there is one
	// uncovered is set if the availability guarantee does not cover the fault.
	uncovered bool
	prepare   func(*cell) // runs before the roles are assigned; may be nil
}

var lastingFaults = []lastingFault{
	{name: "freeze", problem: "is unreachable", inject: func(c *cell) {
		for _, p := range c.processes {
			p.Pause()
			c.t.Cleanup(p.Resume)
		}
	}},
	{name: "isolation", problem: "is unreachable", inject: func(c *cell) { c.drop(100, c.healthy...) }},
	{name: "inbound", problem: "receives no messages", inject: func(c *cell) { c.block("sport") }},
	{name: "outbound", problem: "is unreachable", inject: func(c *cell) { c.block("dport") }},
	{name: "link", problem: "the link between", metric: `almanac_node_link_broken\{peer="\d"\} 1`,
		inject: func(c *cell) { c.drop(100, c.healthy[0]) }},
	{name: "stalled", problem: "stalled or very slow", metric: `almanac_node_disk_delay_seconds \d\d`,
		inject: func(c *cell) { c.delaySyncs(time.Hour) }},
	{name: "slow", problem: "stalled or very slow", inject: func(c *cell) { c.delaySyncs(2 * time.Second) }},
	{name: "entries", prepare: (*cell).trackEntries, inject: (*cell).stallEntries},
	{name: "loss", uncovered: true, inject: func(c *cell) { c.drop(30, c.healthy...) }},
}

// drop loses a percentage of the packets between the victim and some peers.
func (c *cell) drop(percent int, peers ...int) {
	bad := make(map[link]int)
	for _, peer := range peers {
		bad[link{c.victim, peer}] = percent
		bad[link{peer, c.victim}] = percent
	}
	c.must(c.net.worsen(bad))
}

// block cuts the victim's peer connections that were opened in one direction, as a firewall does.
// The field is "sport" for those that it accepts, and "dport" for those that it opens.
func (c *cell) block(field string) {
	ports := []string{etcdPeerPort}
	for _, n := range c.Nodes {
		_, port, _ := strings.Cut(n.Peer, ":")
		ports = append(ports, port)
	}
	rules := fmt.Sprintf("table ip firewall { chain out { type filter hook output priority 0; tcp %s { %s } drop; }\n}\n",
		field, strings.Join(ports, ", "))
	c.must(run(rules, c.net.within(c.victim, "nft", "-f", "-")...))
}

// trackEntries collects the source ports of the victim's connections for entries. It recognizes
// them by the class in their handshakes, so it restarts the node.
func (c *cell) trackEntries() {
	const classOffset = len(transport.Preface) + 1 + 16 // the version and the cluster ID come first
	rules := fmt.Sprintf(`table ip entries {
		set ports { type inet_service; flags dynamic; }
		chain out {
			type filter hook output priority 0;
			meta l4proto tcp @ih,0,32 0x%x @ih,%d,8 %d add @ports { tcp sport }
		}
	}
	`, transport.Preface, 8*classOffset, transport.ClassReplication)
	c.must(run(rules, c.net.within(c.victim, "nft", "-f", "-")...))
	victim := c.Nodes[c.victim-1]
	c.Terminate(victim)
	c.Restart(victim)
	c.Healthy(len(c.Nodes))
}

// stallEntries drops the packets of only those connections, including future ones (O2).
func (c *cell) stallEntries() {
	c.must(run("add rule ip entries out tcp sport @ports counter drop\n", c.net.within(c.victim, "nft", "-f", "-")...))
	c.t.Cleanup(func() {
		rules, err := output("", c.net.within(c.victim, "nft", "list", "table", "ip", "entries")...)
		if err != nil || strings.Contains(string(rules), "counter packets 0 ") {
			c.t.Errorf("no packet was dropped: %s %v", rules, err)
		}
	})
}

// delaySyncs delays each fsync of the victim.
func (c *cell) delaySyncs(d time.Duration) {
	for _, p := range c.processes {
		c.spawn("strace", "-f", "-p", strconv.Itoa(p.PID()), "-o", os.DevNull, "-e", "trace=fsync,fdatasync",
			"-e", fmt.Sprintf("inject=fsync,fdatasync:delay_enter=%dms", d.Milliseconds()))
	}
}

// spawn runs a program until the end of the test.
func (c *cell) spawn(args ...string) *localcluster.Process {
	p := &localcluster.Process{
		Command: func() (string, []string) { return args[0], args[1:] },
		LogPath: filepath.Join(c.t.TempDir(), "log"),
	}
	c.must(p.Start())
	c.t.Cleanup(p.Kill)
	return p
}

// TestFailover applies each lasting fault to a node in each role, and measures how long the clients
// of the other nodes pause. With ALMANAC_PEERS, a cluster of etcd suffers the same faults.
func TestFailover(t *testing.T) {
	tier.Long(t)
	for _, f := range lastingFaults {
		for i, role := range []string{"system", "leader", "follower"} {
			t.Run(f.name+"-"+role, func(t *testing.T) {
				c := &cell{chaos: newChaos(t, 3), victim: i + 1}
				c.healthy = c.others(c.Nodes[i])
				c.processes = append(c.processes, &c.Nodes[i].Process)
				c.run(f)
			})
		}
	}
}

func (c *cell) run(f lastingFault) {
	if f.prepare != nil {
		f.prepare(c)
	}
	var endpoints []string
	for _, i := range c.healthy {
		endpoints = append(endpoints, c.Nodes[i-1].Address)
	}
	healthy := c.NewClient(client.Options{Endpoints: endpoints})
	etcdAPI := proctest.Etcd{KV: proctest.NewEtcdClient(c.t, endpoints...)}
	c.createTopics()
	c.placeLeaders()
	_, err := c.Client.Keyspaces.Create(c.t.Context(), &almanacv1.KeyspacesCreateRequest{Name: "chain", Protocol: "chain"})
	c.must(err)
	etcd := c.startEtcd()

	workloads := []*workload{
		c.repeat("put", func(ctx context.Context, key string) error { return etcdAPI.Put(ctx, key, "") }),
		c.repeat("chain", func(ctx context.Context, key string) error {
			_, err := healthy.WithKeyspace("chain").Put(ctx, []byte(key), nil)
			return err
		}),
		c.repeat("transaction", func(ctx context.Context, key string) error {
			_, err := healthy.Update(ctx, func(tx *client.Tx) error {
				return errors.Join(tx.Put([]byte(key), nil), tx.Publish(unread, client.NewEvent{}))
			})
			return err
		}),
		c.receiveTimers(healthy),
		c.receivePushes(),
	}
	guaranteed := len(workloads)
	if etcd != nil {
		workloads = append(workloads,
			c.repeat("etcd", func(ctx context.Context, key string) error { return etcd.Put(ctx, key, "") }))
	}
	for _, w := range workloads {
		poll.True(c.t, "the first "+w.name, w.started)
	}
	_, err = c.Client.Cluster.Set(c.t.Context(), "balance", "on")
	c.must(err)

	began := time.Now()
	f.inject(c)
	c.pause(faultDuration)
	var report []string
	for i, w := range workloads {
		pause, err := w.outcome(began)
		report = append(report, fmt.Sprintf("%s %.1f s", w.name, pause.Seconds()))
		if err != nil && i < guaranteed && !f.uncovered {
			c.t.Errorf("%s: %v", w.name, err)
		}
	}
	c.t.Logf("longest pauses: %s", strings.Join(report, ", "))
	if f.problem != "" {
		c.wantProblem(healthy, f.problem)
	}
	if f.metric != "" {
		c.wantMetric(f.metric)
	}
}

func (c *cell) createTopics() {
	ctx := poll.Context(c.t, time.Minute)
	_, err := c.Client.Cluster.Set(ctx, "balance", "off")
	c.must(err)
	for name, partitions := range map[string]uint32{topic: 2, unread: 1, pushed: 1} {
		_, err = c.Client.Events.CreateTopic(ctx, name, client.TopicOptions{Partitions: partitions})
		c.must(err)
	}
}

// placeLeaders gives the nodes their roles. The limited group has its two partitions on two nodes.
func (c *cell) placeLeaders() {
	ctx := poll.Context(c.t, time.Minute)
	ranges, err := c.Client.Cluster.Ranges(ctx, "", "")
	c.must(err)
	limited, err := c.Client.Cluster.Ranges(ctx, "", topic)
	c.must(err)
	for _, r := range ranges {
		id, want := r.GetRangeId(), c.Nodes[1]
		if base.RangeID(id) == base.SystemRange || id == limited[0].GetRangeId() {
			want = c.Nodes[0]
		}
		poll.Until(c.t, 5*time.Second, "the leader of a range", func(ctx context.Context) string {
			if c.Leader(base.RangeID(id)) == want {
				return ""
			}
			return fmt.Sprintf("range %d: %v", id, c.Client.Cluster.TransferLeader(ctx, id, c.nodeID(want)))
		})
	}
}

func (c *cell) wantProblem(at *client.Client, text string) {
	poll.Until(c.t, 10*time.Second, "the status to report: "+text, func(ctx context.Context) string {
		s, err := at.Cluster.Status(ctx)
		if !strings.Contains(strings.Join(s.GetProblems(), "\n"), text) {
			return fmt.Sprint(s.GetProblems(), err)
		}
		return ""
	})
}

func (c *cell) wantMetric(pattern string) {
	direct := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 10 * time.Second}
	response, err := direct.Get("http://" + c.Nodes[c.victim-1].HTTP + "/metrics")
	c.must(err)
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	c.must(err)
	if !regexp.MustCompile(pattern).Match(page) {
		c.t.Errorf("the victim's metrics do not match %s", pattern)
	}
}

const etcdPeerPort = "2380"

// startEtcd starts a member of etcd beside each node, and returns a client of the healthy ones. The
// victim leads, unless it is the follower. It returns nil without ALMANAC_PEERS.
func (c *cell) startEtcd() *proctest.Etcd {
	dir := os.Getenv("ALMANAC_PEERS")
	if dir == "" {
		return nil
	}
	clientURL := func(i int) string { return "http://" + host(i) + ":2379" }
	peerURL := func(i int) string { return "http://" + host(i) + ":" + etcdPeerPort }
	members := fmt.Sprintf("1=%s,2=%s,3=%s", peerURL(1), peerURL(2), peerURL(3))
	for i := 1; i <= 3; i++ {
		p := c.spawn(c.net.within(i, filepath.Join(dir, "etcd"), "--name", strconv.Itoa(i), "--data-dir", c.t.TempDir(),
			"--listen-client-urls", clientURL(i), "--advertise-client-urls", clientURL(i), "--initial-cluster", members,
			"--listen-peer-urls", peerURL(i), "--initial-advertise-peer-urls", peerURL(i))...)
		if i == c.victim {
			c.processes = append(c.processes, p)
		}
	}
	leader := c.victim
	if c.victim == 3 {
		leader = 1
	}
	all := proctest.NewEtcdClient(c.t, clientURL(1), clientURL(2), clientURL(3))
	poll.Until(c.t, 5*time.Second, "etcd's leader", func(ctx context.Context) string {
		s, err := all.Status(ctx, clientURL(leader))
		if err == nil && s.Leader == s.Header.MemberId {
			return ""
		}
		if err == nil { // only the leader accepts this call, and the client takes the members in turn
			_, err = all.MoveLeader(ctx, s.Header.MemberId)
		}
		return fmt.Sprint("it has not moved: ", err)
	})
	return &proctest.Etcd{KV: proctest.NewEtcdClient(c.t, clientURL(c.healthy[0]), clientURL(c.healthy[1]))}
}
