package node

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// This is etcd's usual setup: only the server has a certificate, and clients do not log in.
func TestEtcdClientNeedsOnlyCAIfAnonymousHasGrants(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	s := startWithTLS(t, ca)
	trusted := x509.NewCertPool()
	pem, err := os.ReadFile(filepath.Join(ca.Path, "ca.crt"))
	s.must(trusted.AppendCertsFromPEM(pem), err)
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"https://" + s.Address()}, TLS: &tls.Config{RootCAs: trusted}, Logger: zap.NewNop(),
	})
	s.must(nil, err)
	defer c.Close()
	if _, err := c.Get(s.ctx, "a"); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Fatalf("a read without grants returned %v", err)
	}

	s.addUser("anonymous", "", "read:default/*", "write:default/*", "manage:default/*", "view")
	lease, err := c.Grant(s.ctx, 60)
	s.must(nil, err)
	written, err := c.Txn(s.ctx).If(clientv3.Compare(clientv3.Value("a"), "=", "one")).
		Then(clientv3.OpPut("b", "two", clientv3.WithLease(lease.ID))).Commit()
	s.must(nil, err)
	if changes := <-c.Watch(s.ctx, "b", clientv3.WithRev(written.Header.Revision)); len(changes.Events) != 1 {
		t.Errorf("the watch returned %+v", changes)
	}
	s.must(c.KeepAliveOnce(s.ctx, lease.ID))
	s.must(c.Revoke(s.ctx, lease.ID))
	s.must(c.Compact(s.ctx, written.Header.Revision))
	s.must(c.Status(s.ctx, c.Endpoints()[0]))
	s.must(nil, c.Sync(s.ctx))
	s.must(c.Get(s.ctx, "a"))
	if _, err := c.UserAdd(s.ctx, "ann", "pens"); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Errorf("adding a user returned %v", err)
	}
}
