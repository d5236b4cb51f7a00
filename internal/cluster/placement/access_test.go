package placement

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// changes returns a request for a change of who may do what.
func changes(number uint64) *wire.PlacementRequest {
	u := &rbac.User{Name: "ann"}
	return &wire.PlacementRequest{ChangeAccess: &wire.ChangeAccess{
		Rules: rbac.Rules{On: true, Changes: number},
		Put:   []catalogue.Record{{Key: catalogue.UserKey(u.Name), Value: catalogue.UserTable.Encode(u)}},
	}}
}

// A permission change is acknowledged once every node enforces it.
func TestPermissionChangeIsEnforcedWhenAcknowledged(t *testing.T) {
	t.Parallel()
	p := lead(t)
	answer := p.doFor(20*time.Second, changes(1))
	written := func() bool { return in(p, func() bool { return p.term.view.Catalogue.Users.Len() == 1 }) }
	poll.True(t, "the user's record", written)
	confirmed, answered := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(answered)
		r, err := answer()
		select {
		case <-confirmed:
		default:
			t.Error("the answer came before the node went by the change")
		}
		if err != nil || r.Pending != "" {
			t.Errorf("%+v, %v", r, err)
		}
	}()
	close(confirmed)
	in(p, func() bool { p.term.permissions[1] = permissionsReport{1, p.now}; return true })
	<-answered

	// Somebody who saw less than that decides anew.
	if _, err := p.do(changes(1)); fault.KindOf(err) != fault.Conflict {
		t.Errorf("a change that follows none: %v", err)
	}
	// A node is silent, and its rights have not ended when the caller's time is over.
	r, err := p.doFor(time.Second, changes(2))()
	if err != nil || !strings.Contains(r.Pending, "nodes [1] have not received the change") {
		t.Errorf("%+v, %v", r, err)
	}
	// Once it has been silent for so long that its rights have ended, nobody waits for it.
	in(p, func() bool {
		ago := p.now.Add(-wire.PermissionsValidity)
		p.term.permissions[1], p.term.view.Since = permissionsReport{1, ago}, ago
		return true
	})
	if r, err := p.doFor(20*time.Second, changes(3))(); err != nil || r.Pending != "" {
		t.Errorf("%+v, %v", r, err)
	}
}
