package node

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// httpConn is one keep-alive connection to a node's HTTP port.
type httpConn struct {
	net.Conn
	in *bufio.Reader
}

func dialHTTP(t *testing.T, n *Node) httpConn {
	t.Helper()
	c, err := net.Dial("tcp", n.HTTPAddress())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	_ = c.SetDeadline(time.Now().Add(3 * time.Minute))
	return httpConn{c, bufio.NewReader(c)}
}

// send starts a Connect call. If that fails, so does `receive`.
func (c httpConn) send(method, body string) {
	fmt.Fprintf(c, "POST /almanac.v1.%s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"+
		"Content-Length: %d\r\n\r\n%s", method, len(body), body)
}

// receive returns the body of the next response, or the text of an error.
func (c httpConn) receive() (body string, ok bool) {
	r, err := http.ReadResponse(c.in, nil)
	if err != nil {
		return err.Error(), false
	}
	defer r.Body.Close()
	b, err := io.ReadAll(r.Body)
	return string(b), err == nil && r.StatusCode == http.StatusOK
}

func wantHealthy(t *testing.T, n *Node) {
	t.Helper()
	for _, path := range []string{"/healthz", "/readyz"} {
		if code, body, err := ask(t.Context(), n, "GET", path); code != http.StatusOK {
			t.Errorf("%s: %d %s %v", path, code, body, err)
		}
	}
}

// Each worker waits for an event on one connection, and keeps a second one for its acks.
func TestNodeServesAThousandPollingWorkers(t *testing.T) {
	const workers = 1000
	needManyFiles(t)
	c := startHTTP(t)
	c.ok("Groups/Create", `{"topic":"t","group":"g","policy":{"ackDeadlineMs":600000}}`, nil)
	const poll = `{"topic":"t","group":"g","waitMs":60000}`
	var polls, acks [workers]httpConn
	for i := range workers {
		polls[i], acks[i] = dialHTTP(t, c.node), dialHTTP(t, c.node)
		polls[i].send("Events/Receive", poll)
		acks[i].send("Cluster/Level", "{}")
		if body, ok := acks[i].receive(); !ok {
			t.Fatalf("the second connection of worker %d: %s", i, body)
		}
	}
	wantHealthy(t, c.node)
	c.ok("Events/Publish", `{"topic":"t","events":[{}`+strings.Repeat(",{}", workers-1)+`]}`, nil)
	// The workers take turns, because a busy machine cannot commit all acks within one timeout.
	for i := range workers {
		body, ok := polls[i].receive()
		var got almanacv1.ReceiveResponse
		if !ok || protojson.Unmarshal([]byte(body), &got) != nil || len(got.Events) != 1 {
			t.Fatalf("the poll of worker %d: %s", i, body)
		}
		acks[i].send("Events/UpdateDeliveries",
			fmt.Sprintf(`{"topic":"t","group":"g","updates":[{"id":%q,"action":"DELIVERY_ACTION_ACK"}]}`, got.Events[0].Id))
		if body, _ := acks[i].receive(); !strings.Contains(body, "ACK_OUTCOME_DONE") {
			t.Fatalf("the ack of worker %d: %s", i, body)
		}
	}
}

func TestHealthChecksAreAnsweredWhileHTTPPortIsFull(t *testing.T) {
	needManyFiles(t)
	c := startHTTP(t)
	for open := 0; ; open++ {
		conn := dialHTTP(t, c.node)
		conn.send("Cluster/Level", "{}")
		if body, ok := conn.receive(); !ok {
			if !strings.Contains(body, `"reason":"busy"`) || open < 2000 {
				t.Fatalf("after %d connections: %s", open, body)
			}
			break
		}
		if open > c.node.ports.HTTP.Limit() {
			t.Fatal("the node exceeds its limit of connections")
		}
	}
	wantHealthy(t, c.node)
	for range 150 { // more than the reserve
		fmt.Fprint(dialHTTP(t, c.node), "GET /heal")
	}
	wantHealthy(t, c.node)
}

// needManyFiles skips a test unless the process has the limit of open files that the manual asks
// for.
func needManyFiles(t *testing.T) {
	if limit := engine.SpareFiles(); limit < 14_000 {
		t.Skipf("the limit of open files leaves only %d for connections; raise it to 20,000", limit)
	}
}
