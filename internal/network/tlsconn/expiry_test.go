package tlsconn

import (
	"errors"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/disk/certs"
)

func TestCloseExpiredClosesOnlyExpiredConnections(t *testing.T) {
	ca, old := certs.Dir{Path: t.TempDir(), Now: time.Now}, certs.Dir{Path: t.TempDir(), Now: time.Now}
	lastYear := certs.Dir{Path: ca.Path, Now: func() time.Time { return time.Now().AddDate(-1, 0, 0) }}
	err := errors.Join(lastYear.NewAuthority(), lastYear.NewNode(old.Path, "127.0.0.1"),
		ca.NewNode(ca.Path, "127.0.0.1"))
	if err != nil {
		t.Fatal(err)
	}
	var months atomic.Int64
	server := open(t, certs.Dir{Path: ca.Path, Now: func() time.Time {
		return time.Now().AddDate(0, int(months.Load()), 0)
	}}, false)
	addr := serve(t, server)
	expiring, err := open(t, old, false).Dial(t.Context(), addr)
	if err != nil {
		t.Fatal(err)
	}
	defer expiring.Close()
	valid, err := open(t, ca, false).Dial(t.Context(), addr)
	if err != nil {
		t.Fatal(err)
	}
	defer valid.Close()
	if err := errors.Join(echoes(expiring), echoes(valid)); err != nil {
		t.Fatal(err)
	}
	months.Store(18)
	var accepted []*Conn
	server.mu.Lock()
	for c := range server.open {
		accepted = append(accepted, c)
	}
	server.mu.Unlock()
	if server.CloseExpired(); len(accepted) != 2 || accepted[0].Rejected() == accepted[1].Rejected() {
		t.Error("the connections do not show which of them has expired")
	}
	if err := echoes(expiring); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the connection with the expired certificate returned %v", err)
	}
	if err := echoes(valid); err != nil {
		t.Error(err)
	}
}
