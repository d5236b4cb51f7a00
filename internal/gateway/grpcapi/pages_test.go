package grpcapi

import (
	"bytes"
	"context"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// atLevel is a cluster with a feature level.
type atLevel struct {
	Upgrades
	level uint32
}

func (a atLevel) Level(context.Context, uint32) (uint32, error) { return a.level, nil }

const secretKey = "users/ann@example.com"

// pagedChains continues every list of chains at secretKey.
type pagedChains struct{ *routes }

func (p pagedChains) CallPlacement(ctx context.Context, r *wire.PlacementRequest) (*wire.PlacementReply, error) {
	next := keys.User(base.DefaultKeyspace, []byte(secretKey))
	if !r.Chains {
		return p.routes.CallPlacement(ctx, r)
	}
	if bytes.Equal(r.Of.Start, next) {
		return &wire.PlacementReply{}, nil
	}
	return &wire.PlacementReply{Next: next}, nil
}

// viewer returns a client that may only view, and read the key "own". Its new node has the given
// secrets.
func viewer(t *testing.T, level uint32, secrets ...rbac.Secret) almanacv1.ClusterClient {
	g := auth.New(auth.Options{
		Mono: func() clock.Mono { return 1 }, OracleMS: func() int64 { return 1 }, Validity: time.Minute,
	})
	user := &rbac.User{Name: rbac.Anonymous, Grants: []rbac.Grant{
		rbac.OnCluster(rbac.View), onKey(rbac.Read, "default", []byte("own")),
	}}
	g.Install(rbac.NewSnapshot(rbac.Rules{On: true, Changes: 1, Secrets: secrets}, []*rbac.User{user}, nil, nil), 1)
	r := threeNodes()
	r.ranges = nil
	bounds := []string{"", secretKey, secretKey + "2", secretKey + "3"}
	for i := range len(bounds) - 1 {
		span := keys.UserSpan(base.DefaultKeyspace, []byte(bounds[i]), []byte(bounds[i+1]))
		r.ranges = append(r.ranges,
			base.RangeDescriptor{Range: base.RangeID(i + 1), Keyspace: base.DefaultKeyspace, Span: span})
	}
	o := with(r, Options{Cluster: testCluster, Node: node{oracle: 1}, Authorizer: g})
	o.Upgrades, o.Catalogue = atLevel{level: level}, pagedChains{r}
	return almanacv1.NewClusterClient(dial(t, New(o)))
}

func TestPageTokensRevealNoKeyAndWorkOnOtherNodes(t *testing.T) {
	ctx := testContext(t)
	old, rotated := rbac.Secret{Key: [32]byte{1}}, rbac.Secret{MadeMS: 1, Key: [32]byte{2}}
	upgrading, finalized := viewer(t, encryptedPagesLevel-1, old), viewer(t, encryptedPagesLevel, old)
	withNewSecret := viewer(t, encryptedPagesLevel, rotated, old)
	for name, x := range map[string]struct {
		from, to almanacv1.ClusterClient
		plain    bool
	}{
		"during an upgrade":                   {upgrading, upgrading, true},
		"to a node that has a new secret":     {finalized, withNewSecret, false},
		"to a node that lacks the new secret": {withNewSecret, finalized, false},
	} {
		first, err := x.from.Ranges(ctx, &almanacv1.RangesRequest{Limit: 1})
		if err != nil || bytes.Contains(first.GetNext(), []byte("ann@")) != x.plain {
			t.Fatalf("%s: the first page of ranges is %v, %v", name, first, err)
		}
		rest, err := x.to.Ranges(ctx, &almanacv1.RangesRequest{Page: first.Next})
		if err != nil || len(rest.Ranges) != 2 || rest.Ranges[0].RangeId != 2 || len(rest.Next) != 0 {
			t.Errorf("%s: the second page of ranges is %v, %v", name, rest, err)
		}
		chains, err := x.from.Chains(ctx, &almanacv1.ChainsRequest{})
		if err != nil || bytes.Contains(chains.GetNext(), []byte("ann@")) != x.plain {
			t.Fatalf("%s: the first page of chains is %v, %v", name, chains, err)
		}
		if chains, err = x.to.Chains(ctx, &almanacv1.ChainsRequest{Page: chains.Next}); err != nil || len(chains.Next) != 0 {
			t.Errorf("%s: the second page of chains is %v, %v", name, chains, err)
		}
	}
	first, _ := finalized.Ranges(ctx, &almanacv1.RangesRequest{Limit: 1})
	for _, token := range [][]byte{first.GetNext(), first.GetNext()[:1]} {
		_, err := viewer(t, encryptedPagesLevel, rotated).Ranges(ctx, &almanacv1.RangesRequest{Page: token})
		wantReason(t, err, fault.Invalid)
	}
}

func TestViewerCannotProbeBoundaries(t *testing.T) {
	ctx, c := testContext(t), viewer(t, encryptedPagesLevel, rbac.Secret{Key: [32]byte{1}})
	plain := keys.User(base.DefaultKeyspace, []byte("users/b"))
	for _, largest := range []uint32{0, 1} {
		_, err := c.Ranges(ctx, &almanacv1.RangesRequest{Page: plain, Largest: largest})
		wantReason(t, err, fault.Invalid)
		_, err = c.Ranges(ctx, &almanacv1.RangesRequest{Key: []byte("users/b"), Largest: largest})
		wantReason(t, err, fault.Unauthenticated) // The viewer is anonymous.
	}
	_, err := c.Chains(ctx, &almanacv1.ChainsRequest{Page: plain})
	wantReason(t, err, fault.Invalid)
	if _, err := c.Ranges(ctx, &almanacv1.RangesRequest{Key: []byte("own")}); err != nil {
		t.Errorf("the lookup of a readable key fails: %v", err)
	}
}
