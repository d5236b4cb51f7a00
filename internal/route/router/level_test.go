package router

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

func TestAwaitLevelTellsAnUnknownLevelFromAnUnfinalizedUpgrade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _, _ := newRouter(t)
		await := func(level uint32) error { return r.AwaitLevel(t.Context(), level, "novelties") }
		if err := await(command.MinLevel); err != nil {
			t.Errorf("the lowest level needs a heartbeat response: %v", err)
		}
		for _, err := range []error{await(command.Level), r.AwaitKnownLevel(t.Context())} {
			if fault.KindOf(err) != fault.Unavailable {
				t.Errorf("before the first heartbeat response, got %v", err)
			}
		}

		time.AfterFunc(levelTimeout/2, func() { r.store.Learn(store.Cluster{Level: command.MinLevel}) })
		if err := r.AwaitKnownLevel(t.Context()); err != nil {
			t.Errorf("after the first heartbeat response, got %v", err)
		}
		err := await(command.Level)
		if fault.KindOf(err) != fault.Unimplemented || !strings.Contains(fault.As(err).Remedy, "cluster finalize") {
			t.Errorf("before the finalization, got %v", err)
		}

		time.AfterFunc(levelTimeout/2, func() { r.store.Learn(store.Cluster{Level: command.Level}) })
		if err := await(command.Level); err != nil {
			t.Errorf("after the finalization, got %v", err)
		}
	})
}
