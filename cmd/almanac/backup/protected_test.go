package backup

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

func TestOpenClusterRefusesToReplaceAProtectedOne(t *testing.T) {
	node := clienttest.Start()
	defer node.Stop()
	withoutAccessControl := func(context.Context, string, any, any, *grpc.ClientConn, grpc.UnaryInvoker,
		...grpc.CallOption) error {
		return nil
	}
	c, err := client.Open(t.Context(), client.Options{Endpoints: []string{"a:1"}, DialOptions: []grpc.DialOption{
		clienttest.Network{"a:1": node}.DialOption(), grpc.WithChainUnaryInterceptor(exceptLevel(withoutAccessControl)),
	}})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	ann := [][]byte{catalogue.UserTable.Encode(&rbac.User{Name: "ann"})}
	deleted := [][]byte{catalogue.UserTable.Encode(&rbac.User{Name: "ann", SinceMS: 1, Deleted: true})}
	for name, x := range map[string]struct {
		backup         archive.Manifest
		users, awaited bool
		want           fault.Kind
	}{
		"--users":                         {archive.Manifest{AccessControl: new(true)}, true, false, fault.Invalid},
		"--for-restore":                   {archive.Manifest{AccessControl: new(true)}, false, true, fault.Invalid},
		"a copy of the data":              {archive.Manifest{AccessControl: new(true)}, false, false, 0},
		"users of an open cluster":        {archive.Manifest{AccessControl: new(false), Users: ann}, true, true, 0},
		"an older backup with users":      {archive.Manifest{Users: ann}, true, false, fault.Invalid},
		"an older one without live users": {archive.Manifest{Users: deleted}, true, true, 0},
	} {
		w := &restoreRun{client: c, backup: &x.backup, users: x.users, awaited: x.awaited}
		if err := w.checkProtection(t.Context()); fault.KindOf(err) != x.want {
			t.Errorf("%s: got %v, want %v", name, err, x.want)
		}
	}
}
