package ports

import (
	"bufio"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
)

// authority returns a directory with a CA, and the certificates of a node at 127.0.0.1.
func authority(t *testing.T) certs.Dir {
	t.Helper()
	d := certs.Dir{Path: t.TempDir(), Now: time.Now}
	if err := errors.Join(d.NewAuthority(), d.NewNode(d.Path, "127.0.0.1")); err != nil {
		t.Fatal(err)
	}
	return d
}

// user returns a directory with the certificate of a user.
func user(t *testing.T, by certs.Dir, name string) certs.Dir {
	t.Helper()
	to := certs.Dir{Path: filepath.Join(t.TempDir(), name), Now: time.Now}
	if err := by.NewUser(to.Path, name); err != nil {
		t.Fatal(err)
	}
	return to
}

// sealed returns the ports of a node with these certificates. The ports respond to each client with
// its authenticated name.
func sealed(t *testing.T, d certs.Dir, both bool) *Ports {
	t.Helper()
	p, err := Open(Options{Listen: "127.0.0.1:0", Peer: "127.0.0.1:0", HTTP: "127.0.0.1:0", Observe: observe.Join()})
	if err != nil {
		t.Fatal(err)
	}
	s, err := tlsconn.New(d, both)
	if err != nil {
		t.Fatal(err)
	}
	p.EnableTLS(s)
	for _, port := range []*Port{p.Client, p.Peer, p.HTTP} {
		l := port.Listener()
		done := make(chan struct{})
		go func() {
			defer close(done)
			for {
				c, err := l.Accept()
				if err != nil {
					return
				}
				_, _ = io.WriteString(c, "you are "+c.RemoteAddr().(*remote).CommonName())
				_ = c.Close()
			}
		}()
		t.Cleanup(func() {
			_ = l.Close()
			<-done
		})
	}
	t.Cleanup(func() { _ = p.Close() })
	return p
}

// asks connects to a port and returns the answer. Without certificates of its own it only believes
// the node.
func asks(t *testing.T, p *Port, believes certs.Dir, own *certs.Dir) (string, error) {
	t.Helper()
	set, err := believes.Load()
	if err != nil {
		t.Fatal(err)
	}
	c := &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: set.Pool(), NextProtos: []string{p.protocols[0]}}
	if own != nil {
		set, err := own.Load()
		if err != nil {
			t.Fatal(err)
		}
		c.Certificates = []tls.Certificate{set.Pair}
	}
	conn, err := tls.Dial("tcp", p.tcp.Addr().String(), c)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	if _, err := io.WriteString(conn, "hello"); err != nil {
		return "", err
	}
	b, err := io.ReadAll(conn)
	return string(b), err
}

func TestPortsAcceptOnlyMatchingCertificates(t *testing.T) {
	node := authority(t)
	p := sealed(t, node, false)
	ada, stranger := user(t, node, "ada"), authority(t)
	for _, x := range []struct {
		who               string
		own               *certs.Dir
		client, peer, web bool
	}{
		{"a node", &node, false, true, true},
		{"a user", &ada, true, false, true},
		{"one without a certificate", nil, false, false, true},
		{"the node of another CA", &stranger, false, false, false},
	} {
		for _, y := range []struct {
			port *Port
			may  bool
		}{{p.Client, x.client}, {p.Peer, x.peer}, {p.HTTP, x.web}} {
			got, err := asks(t, y.port, node, x.own)
			if heard := strings.HasPrefix(got, "you are "); heard != y.may {
				t.Errorf("%s at the %s port: %q, %v", x.who, y.port.name, got, err)
			}
		}
	}
	if got, err := asks(t, p.Client, node, &ada); got != "you are ada" {
		t.Errorf("ada is told %q, %v", got, err)
	}
}

// A client without TLS receives an explanation. A node in mixed mode serves it instead.
func TestEncryptedPortHandlesPlaintextClients(t *testing.T) {
	node := authority(t)
	p := sealed(t, node, false)
	says := func(p *Port, text string) string {
		c := dialTo(t, p.tcp.Addr().String())
		if _, err := io.WriteString(c, text); err != nil {
			t.Fatal(err)
		}
		_ = c.(*net.TCPConn).CloseWrite()
		return ended(t, c)
	}
	answer, err := http.ReadResponse(bufio.NewReader(strings.NewReader(says(p.Client, "GET / HTTP/1.1\r\n\r\n"))), nil)
	if err != nil {
		t.Fatal(err)
	}
	text, _ := io.ReadAll(answer.Body)
	if answer.StatusCode != http.StatusUpgradeRequired || !strings.Contains(string(text), "--certs") {
		t.Errorf("HTTP hears %s, %q", answer.Status, text)
	}
	if got := says(sealed(t, node, true).Client, "hello"); got != "you are " {
		t.Errorf("a node that takes both kinds says %q", got)
	}
}
