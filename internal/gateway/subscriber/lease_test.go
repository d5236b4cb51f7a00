package subscriber

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// idleMember is both ends of a stream without deliveries: the subscription, and the client.
type idleMember struct {
	Subscription
	almanacv1.Events_SubscribeServer
	ctx              context.Context
	pings            chan *almanacv1.SubscribePing
	pong             *almanacv1.SubscribePing // the latest one
	cutOff, detached bool
}

func (m *idleMember) Topic() (t catalogue.Topic) { return t }
func (m *idleMember) Group() (g catalogue.Group) { return g }
func (m *idleMember) Limited() bool              { return false }
func (m *idleMember) Member() wire.Member        { return wire.Member{ID: 1} }
func (m *idleMember) Ping(bool) (bool, error)    { return !m.cutOff, nil }
func (m *idleMember) Detach()                    { m.detached = true }
func (m *idleMember) Close()                     {}
func (m *idleMember) Context() context.Context   { return m.ctx }

func (m *idleMember) Next(ctx context.Context) ([]wire.Delivery, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func (m *idleMember) Send(r *almanacv1.SubscribeResponse) error {
	m.pong = r.GetPong()
	return nil
}

func (m *idleMember) Recv() (*almanacv1.SubscribeRequest, error) {
	select {
	case p := <-m.pings:
		return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Ping{Ping: p}}, nil
	case <-m.ctx.Done():
		return nil, m.ctx.Err()
	}
}

// ping sends n pings at the given interval, each of which echoes the latest pong.
func (m *idleMember) ping(n int, interval time.Duration) {
	for range n {
		synctest.Wait()
		time.Sleep(interval)
		m.pings <- m.pong
	}
	synctest.Wait()
}

func TestBrokenStreamReleasesEventsOnlyIfTheClientCannotHaveMoved(t *testing.T) {
	const interval = 500 * time.Millisecond
	for name, c := range map[string]struct {
		noID, held, detached bool
		before               func(*idleMember)
	}{
		"crash at once":       {before: func(*idleMember) {}},
		"crash between pings": {before: func(m *idleMember) { m.ping(20, interval); time.Sleep(interval) }},
		"crash after a move":  {held: true, before: func(m *idleMember) { m.ping(1, interval) }},
		"client without ID":   {noID: true, before: func(*idleMember) { time.Sleep(time.Minute) }},
		"late opening":        {held: true, detached: true, before: func(*idleMember) {}},
		"node cut off": {detached: true, before: func(m *idleMember) {
			m.ping(20, interval)
			m.cutOff = true
			m.ping(4, interval)
		}},
		"node responds to old pings after a freeze": {detached: true, before: func(m *idleMember) {
			m.ping(20, interval)
			last := m.pong
			time.Sleep(2 * time.Second)
			for range 4 {
				m.pings <- last
			}
		}},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, breakStream := context.WithCancel(t.Context())
			m := &idleMember{ctx: ctx, pings: make(chan *almanacv1.SubscribePing)}
			open := &almanacv1.SubscribeOpen{TellsTaken: true}
			if !c.noID {
				open.MemberId = 1
			}
			if c.held {
				open.Held = []*almanacv1.HeldEvent{{Attempt: 1}}
			}
			go func() {
				c.before(m)
				synctest.Wait()
				breakStream()
			}()
			_ = Serve(Options{Stopping: t.Context()}, m, open, SizeLimit{}, m)
			if m.detached != c.detached {
				t.Errorf("%s: the member keeps its events: %v", name, m.detached)
			}
		})
	}
}
