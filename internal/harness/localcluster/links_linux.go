package localcluster

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// Cap limits each direction of every node's link with a token bucket. A link drops the packets that
// would wait for longer than maxDelay.
func (n *Network) Cap(bitsPerSecond int, maxDelay time.Duration) error {
	bucket := fmt.Sprintf("tbf rate %dbit burst 64k latency %dms", bitsPerSecond, maxDelay.Milliseconds())
	return n.changeQueues("replace", bucket)
}

// Uncap removes the limits that Cap has set.
func (n *Network) Uncap() error { return n.changeQueues("delete", "") }

// changeQueues changes both ends of each link, because a queue affects only outgoing packets.
func (n *Network) changeQueues(verb, discipline string) error {
	command := func(device string) string {
		return fmt.Sprintf("tc qdisc %s dev %s root %s", verb, device, discipline)
	}
	for node := 1; node <= len(n.namespaces); node++ {
		if err := runAll(command(bridgePort(node)), n.prefix(node)+command(nodeDevice)); err != nil {
			return err
		}
	}
	return nil
}

// Traffic counts the bytes that a node has sent and received, including the headers of packets.
type Traffic struct{ Sent, Received int64 }

// Traffic returns the traffic of each node since the network was created.
func (n *Network) Traffic() ([]Traffic, error) {
	// /proc/self describes the main thread, which newNamespace may have left in another namespace.
	table, err := os.ReadFile("/proc/thread-self/net/dev")
	if err != nil {
		return nil, err
	}
	traffic := make([]Traffic, len(n.namespaces))
	for i := range traffic {
		traffic[i], err = parseTraffic(string(table), i+1)
		if err != nil {
			return nil, err
		}
	}
	return traffic, nil
}

// parseTraffic finds the traffic of a node in the text of /proc/net/dev.
func parseTraffic(table string, node int) (Traffic, error) {
	// The bridge's port receives the bytes that the node sends, and the other way around.
	const sentColumn, receivedColumn = 0, 8
	for line := range strings.Lines(table) {
		device, counters, _ := strings.Cut(line, ":")
		columns := strings.Fields(counters)
		if strings.TrimSpace(device) != bridgePort(node) || len(columns) <= receivedColumn {
			continue
		}
		sent, err := strconv.ParseInt(columns[sentColumn], 10, 64)
		if err != nil {
			return Traffic{}, err
		}
		received, err := strconv.ParseInt(columns[receivedColumn], 10, 64)
		return Traffic{Sent: sent, Received: received}, err
	}
	return Traffic{}, fmt.Errorf("/proc/net/dev has no counters for %s", bridgePort(node))
}
