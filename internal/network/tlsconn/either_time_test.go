package tlsconn

import (
	"errors"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/disk/certs"
)

func inYears(n int) func() time.Time { return func() time.Time { return time.Now().AddDate(n, 0, 0) } }

// ahead returns a directory of a node whose cluster is six years ahead.
func ahead(path string) certs.Dir {
	return certs.Dir{Path: path, Now: time.Now, ClusterTimes: func() (time.Time, time.Time) {
		return time.Now(), inYears(6)()
	}}
}

func TestCertificateMayBeValidAtEitherTime(t *testing.T) {
	ca := authority(t, "127.0.0.1")
	// Each peer accepts the node, so that only the node can fail a handshake.
	peer := func(by certs.Dir, years int, host string) *Layer {
		d := certs.Dir{Path: t.TempDir(), Now: inYears(years)}
		if err := (certs.Dir{Path: by.Path, Now: d.Now}).NewNode(d.Path, host); err != nil {
			t.Fatal(err)
		}
		l := open(t, d, false)
		set := *open(t, ca, false).set.Load()
		set.Pair = l.set.Load().Pair
		l.set.Store(&set)
		l.dir = ca
		return l
	}
	node := open(t, ahead(ca.Path), false)
	connect := func(from, to *Layer) error {
		c, err := from.Dial(t.Context(), serve(t, to))
		if err != nil {
			return err
		}
		defer c.Close()
		err = echoes(c)
		node.CloseExpired()
		return errors.Join(err, echoes(c))
	}
	for name, test := range map[string]struct {
		peer            *Layer
		accepted, dials bool
	}{
		"valid now":             {peer(ca, 0, "127.0.0.1"), true, true},
		"valid at cluster time": {peer(ca, 5, "127.0.0.1"), true, true},
		"valid in between":      {peer(ca, 3, "127.0.0.1"), false, false},
		"another CA":            {peer(authority(t, "a"), 0, "127.0.0.1"), false, false},
		"another host":          {peer(ca, 0, "elsewhere"), true, false},
	} {
		if err := connect(test.peer, node); (err == nil) != test.accepted {
			t.Errorf("%s: the incoming connection returned %v", name, err)
		}
		if err := connect(node, test.peer); (err == nil) != test.dials {
			t.Errorf("%s: the outgoing connection returned %v", name, err)
		}
	}
}

func TestNodeThatIsAheadIssuesCertificateForBothTimes(t *testing.T) {
	for _, issuedIn := range []int{0, 6} {
		ca := authority(t, "127.0.0.1")
		err := errors.Join(certs.Dir{Path: ca.Path, Now: inYears(issuedIn)}.NewNode(ca.Path, "127.0.0.1"),
			ahead(ca.Path).EnsureNode("127.0.0.1"))
		if err != nil {
			t.Fatal(err)
		}
		issued := open(t, ca, false).set.Load()
		open(t, certs.Dir{Path: ca.Path, Now: inYears(6)}, false)
		if err := ahead(ca.Path).EnsureNode("127.0.0.1"); err != nil || !open(t, ca, false).set.Load().Equal(issued) {
			t.Errorf("the node has not kept its new certificate: %v", err)
		}
	}
}
