package auth

import (
	"bytes"
	"context"
	"encoding/json"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/peer"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/disk/audit"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

func TestAuditFieldsKeepOnlyAllowedScalars(t *testing.T) {
	request := &almanacv1.BackupsLoadRequest{
		Revision: 7, Records: []byte("values"), Users: [][]byte{[]byte("hashes")},
		Targets: []*almanacv1.BackupTarget{{
			Name: "copy", Owner: &almanacv1.BackupOwner{Keyspace: "shop", Record: []byte("record")},
			Keyspaces: map[uint64]uint64{1: 2},
		}},
	}
	for want, allowed := range map[string]AuditFields{
		`{}`:               nil,
		`{"revision":"7"}`: {"revision", "targets"},
		`{"targets":[{"owner":{"keyspace":"shop"},"name":"copy"}]}`: {"targets.name", "targets.owner.keyspace"},
	} {
		var got bytes.Buffer
		if err := json.Compact(&got, []byte(allowed.encode(request))); err != nil || got.String() != want {
			t.Errorf("%q: got %s, want %s: %v", allowed, &got, want, err)
		}
	}
	for _, path := range []string{"targets", "targets.owner", "targets.keyspaces.key", "revision.x", "missing"} {
		if (AuditFields{path}).Check(request.ProtoReflect().Descriptor()) == nil {
			t.Errorf("the path %s is accepted", path)
		}
	}
}

// certifiedAddress is the address of a client that presented a certificate for a user.
type certifiedAddress struct {
	net.TCPAddr
	user string
}

func (a *certifiedAddress) CommonName() string         { return a.user }
func (a *certifiedAddress) CertificateMade() time.Time { return time.UnixMilli(1) }

func TestAuditDescribesRejectedCredentials(t *testing.T) {
	for want, ctx := range map[string]context.Context{
		`"user":"ann","proof":"certificate"`: peer.NewContext(t.Context(),
			&peer.Peer{Addr: &certifiedAddress{user: "ann"}}),
		`"proof":"invalid login"`: showing("a.b.c"),
		`"proof":"unknown token"`: showing("guess"),
	} {
		var log strings.Builder
		w := newWorld(false)
		w.opts.Audit = audit.New(&log, time.Now)
		revoked := []*rbac.User{{Name: "ann", SinceMS: 2}}
		w.Install(rbac.NewSnapshot(rbac.Rules{On: true, Changes: 1}, revoked, nil, nil), w.mono)
		if err := w.Authorize(ctx, "call", Always(readsA), nil); err == nil || !strings.Contains(log.String(), want) {
			t.Errorf("got %v and the line %s, want %s", err, &log, want)
		}
	}
}
