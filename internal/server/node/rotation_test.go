package node

import (
	"crypto/tls"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// copyFiles copies files from one directory to another.
func copyFiles(t *testing.T, from, to string, names ...string) {
	t.Helper()
	for _, name := range names {
		b, err := os.ReadFile(filepath.Join(from, name))
		if err == nil {
			err = os.WriteFile(filepath.Join(to, name), b, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// admits reports whether a node accepts the client certificate in a directory.
func admits(t *testing.T, n *Node, dir string) bool {
	t.Helper()
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key"))
	if err != nil {
		t.Fatal(err)
	}
	conn, err := tls.Dial("tcp", n.Address(), &tls.Config{
		InsecureSkipVerify: true, NextProtos: []string{"h2"}, // only the node's decision matters here
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, _ = conn.Write([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")) // a rejection shows in the read
	_, err = conn.Read(make([]byte, 1))                           // HTTP/2 settings, or an alert
	return err == nil
}

func TestRemovedCAIsDistrustedDespiteOtherCertificateProblems(t *testing.T) {
	t.Parallel()
	before, after := newAuthority(t), newAuthority(t)
	oldRoot, newRoot := filepath.Join(before.Path, certs.Root), filepath.Join(after.Path, certs.Root)
	o := testOptions(t.TempDir())
	o.Certs = given(t, before)
	n := start(t, o)
	if !admits(t, n, oldRoot) {
		t.Fatal("the node rejects its first CA")
	}
	wantProblems := func(want ...string) {
		t.Helper()
		status, err := connectAs(t, newRoot, n).Cluster.Status(poll.Context(t, time.Minute))
		if err != nil {
			t.Fatal(err)
		}
		problems := strings.Join(status.GetProblems(), "\n")
		for _, text := range want {
			if !strings.Contains(problems, text) {
				t.Errorf("the problems %q lack %q", problems, text)
			}
		}
		if got := strings.Count(problems, "certificate files"); got != len(want) {
			t.Errorf("there are %d problems with certificates, want %d: %s", got, len(want), problems)
		}
	}

	// The node's ca.key and its own certificate are still those of the removed CA.
	copyFiles(t, after.Path, o.Certs, "ca.crt")
	n.reloadCerts()
	if admits(t, n, oldRoot) || !admits(t, n, newRoot) {
		t.Fatal("the node does not follow ca.crt")
	}
	copyFiles(t, before.Path, newRoot, "ca.crt")
	wantProblems("ca.key is not the key of a CA", "was not issued by any CA")

	// With a valid certificate, the stale ca.key is reported and does not prevent a restart.
	stop(n)
	issued := t.TempDir()
	if err := after.NewNode(issued, "127.0.0.1"); err != nil {
		t.Fatal(err)
	}
	copyFiles(t, issued, o.Certs, "tls.crt", "tls.key")
	copyFiles(t, after.Path, newRoot, "ca.crt")
	n = start(t, o)
	wantProblems("ca.key is not the key of a CA")

	if err := os.Remove(filepath.Join(o.Certs, "ca.key")); err != nil {
		t.Fatal(err)
	}
	n.reloadCerts()
	wantProblems()
}
