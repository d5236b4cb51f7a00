//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// With TLS, the certificates do not name the addresses in DNS. Each node then advertises a port of
// "localhost" that is forwarded to it.
func TestNodesFindEachOtherThroughDnsmasq(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	tier.NeedProcesses(t)
	if _, err := exec.LookPath("dnsmasq"); err != nil {
		t.Skip("dnsmasq is not installed")
	}
	for _, encrypted := range []bool{false, true} {
		t.Run(fmt.Sprint("TLS=", encrypted), func(t *testing.T) { testDiscovery(t, encrypted) })
	}
}

func testDiscovery(t *testing.T, encrypted bool) {
	dir, at := t.TempDir(), freeAddresses(t, 5)
	port := func(address string) string { _, p, _ := net.SplitHostPort(address); return p }
	server, peerPort, config := dnsAddress(t), port(at[4]), "no-resolv\nno-hosts\nbind-interfaces\nlisten-address=127.0.0.9\n"
	config += "local=/test/\nport=" + port(server) + "\n"
	for host := 2; host <= 8; host++ {
		config += fmt.Sprintf("host-record=almanac.test,127.0.0.%d\n", host)
	}
	startServer(t, "dnsmasq", "--conf-file", config, "--no-daemon")
	var flags []string
	ca, root := certs.Dir{Path: filepath.Join(dir, "ca"), Now: time.Now}, filepath.Join(dir, "root")
	if encrypted {
		if err := ca.NewAuthority(); err != nil || ca.NewUser(root, certs.Root) != nil {
			t.Fatal(err)
		}
		flags = []string{"--certs", root}
	}
	start := func(i, host int) *localcluster.Process {
		peer := fmt.Sprintf("127.0.0.%d:%s", host, peerPort)
		args := []string{
			"start", "--data-dir", filepath.Join(dir, fmt.Sprint(i)), "--memory", "256MiB", "--listen", at[i],
			"--http", "127.0.0.1:0", "--peer", peer, "--join", "dns://" + server + "/almanac.test:" + peerPort,
		}
		if encrypted {
			own := filepath.Join(dir, fmt.Sprint("certs", i))
			if _, err := os.Stat(own); err != nil && ca.NewNode(own, "localhost", "127.0.0.1") != nil {
				t.Fatal("cannot issue a certificate")
			}
			args = append(args, "--certs", own, "--advertise-peer", "localhost:"+port(forward(t, peer)))
		}
		p := &localcluster.Process{
			LogPath: filepath.Join(dir, fmt.Sprint(i, ".log")), Command: func() (string, []string) { return binary, args },
		}
		if err := p.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if p.Kill(); t.Failed() {
				t.Log(p.LogTail(3000))
			}
		})
		return p
	}
	cli := func(i int, args ...string) answer {
		return run(t, 30*time.Second, "", binary, slices.Concat(args, flags, []string{"--endpoints", at[i], "-o", "json"})...)
	}
	await := func(i int, want string, args ...string) {
		t.Helper()
		poll.Until(t, 30*time.Second, want, func(context.Context) error {
			if a := cli(i, args...); !strings.Contains(a.out+a.err, want) {
				return fmt.Errorf("%+v", a)
			}
			return nil
		})
	}
	nodes := []*localcluster.Process{start(0, 2), start(1, 3), start(2, 4)}
	await(0, "--expect", "init")
	await(1, "found 3", "init", "--expect", "4")
	var calls sync.WaitGroup
	var clusters [3]string
	for i := range clusters {
		calls.Go(func() {
			a := cli(i, "init", "--expect", "3")
			if clusters[i], _, _ = strings.Cut(a.out, ","); a.code != 0 {
				t.Errorf("%+v", a)
			}
		})
	}
	if calls.Wait(); clusters[0] != clusters[1] || clusters[1] != clusters[2] {
		t.Fatalf("the nodes report %q", clusters)
	}
	nodes = append(nodes, start(3, 5))
	await(3, `"nodes_alive":4`, "cluster", "status")

	for _, p := range nodes {
		p.Kill()
	}
	for i := range 3 {
		start(i, 6+i)
	}
	await(0, `"revision"`, "kv", "put", "key", "written after all addresses have changed")
}

// dnsAddress returns an address that is free for UDP and TCP. It reserves the port as freeAddresses
// does, on 127.0.0.1, so the server must listen on another host.
func dnsAddress(t *testing.T) string {
	return strings.Replace(freeAddresses(t, 1)[0], "127.0.0.1", "127.0.0.9", 1)
}

// forward relays the connections of a new port on 127.0.0.1 to another address.
func forward(t *testing.T, to string) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	relay := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		_ = to.Close()
	}
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			if out, err := net.Dial("tcp", to); err != nil {
				_ = in.Close()
			} else {
				go relay(out, in)
				go relay(in, out)
			}
		}
	}()
	return l.Addr().String()
}
