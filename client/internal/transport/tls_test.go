package transport

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/internal/disk/certs"
)

// Clients and nodes must accept the same files.
func TestCertificateFilesFromWindowsAreAccepted(t *testing.T) {
	for name, e := range map[string]encoding.Encoding{
		"UTF-8 with a byte order mark": unicode.UTF8BOM,
		"UTF-16 LE":                    unicode.UTF16(unicode.LittleEndian, unicode.UseBOM),
		"UTF-16 BE":                    unicode.UTF16(unicode.BigEndian, unicode.UseBOM),
	} {
		d, other := certs.Dir{Path: t.TempDir(), Now: time.Now}, certs.Dir{Path: t.TempDir(), Now: time.Now}
		if err := errors.Join(d.NewAuthority(), d.NewUser(d.Path, "ann"), other.NewAuthority()); err != nil {
			t.Fatal(err)
		}
		saved := func(dir certs.Dir, file string) string { // with CRLF, and without a final line end
			plain, err := os.ReadFile(filepath.Join(dir.Path, file))
			if err != nil {
				t.Fatal(err)
			}
			text, err := e.NewEncoder().String(strings.ReplaceAll(strings.TrimSpace(string(plain)), "\n", "\r\n"))
			if err != nil {
				t.Fatal(err)
			}
			return text
		}
		for file, text := range map[string]string{
			"ca.crt": saved(other, "ca.crt") + saved(d, "ca.crt"), "ca.key": saved(d, "ca.key"),
			"tls.crt": saved(d, "tls.crt"), "tls.key": saved(d, "tls.key"),
		} {
			if err := os.WriteFile(filepath.Join(d.Path, file), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		set, err := d.Load()
		if err != nil || len(set.Authorities) != 2 {
			t.Fatalf("%s: a node does not read both CAs: %v", name, err)
		}
		if c, err := tlsConfig(d.Path); err != nil || len(c.Certificates) != 1 || !c.RootCAs.Equal(set.Pool()) {
			t.Errorf("%s: a client does not read the same: %v", name, err)
		}
		if err := d.NewUser(t.TempDir(), "bob"); err != nil {
			t.Errorf("%s: the CA cannot issue: %v", name, err)
		}
	}
}

// A node that crashes during a handshake resets the connection, and so does a node without TLS.
// Only the latter resets every connection.
func TestSingleResetIsNotReportedAsMissingTLS(t *testing.T) {
	ca := certs.Dir{Path: t.TempDir(), Now: time.Now}
	if err := ca.NewAuthority(); err != nil {
		t.Fatal(err)
	}
	l := listen(t)
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			_, _ = conn.Read(make([]byte, 1))
			_ = conn.(*net.TCPConn).SetLinger(0) // so that Close resets it
			_ = conn.Close()
		}
	}()
	s := &Server{address: l.Addr().String(), certs: ca.Path}
	for _, want := range []rpcerr.Reason{rpcerr.ReasonUnavailable, rpcerr.ReasonInvalid} {
		conn, err := s.dial(t.Context(), s.address)
		if err != nil {
			t.Fatal(err)
		}
		_, _, err = tlsCredentials{s}.ClientHandshake(t.Context(), s.address, conn)
		if e := s.unreachable(t.Context()); err == nil || e.Reason != want {
			t.Errorf("after %v: %v (%s), want %s", err, e, e.Reason, want)
		}
		_ = conn.Close()
	}
}
