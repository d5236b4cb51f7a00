package auth

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/tokenbucket"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Metering specifies how the rate limits of users apply to a method. The zero value means that the
// method is free.
type Metering uint8

const (
	// Counted calls are rejected while their user is above a limit. If the response is a stream, it
	// is slowed down to the limit on bytes.
	Counted Metering = iota + 1
	// Paced streams are slowed down but never rejected, because clients would not reopen them.
	Paced
	// SelfPaced streams are only charged. Their handlers call Meter.Wait where a pause holds up
	// nothing else.
	SelfPaced
	// Free calls are exempt from rate limits.
	Free
)

// Meter holds the token buckets of one user on this node. A nil *Meter has no limits.
type Meter struct {
	authorizer *Authorizer
	user       string

	mu              sync.Mutex
	rates           rbac.Rates
	requests, bytes tokenbucket.Bucket
}

// updateMeters returns the meters for new access control records. A user keeps the same meter, so
// that a change neither refills the buckets nor leaves open streams with old limits.
func (g *Authorizer) updateMeters(old map[string]*Meter, b *rbac.Snapshot) map[string]*Meter {
	meters := make(map[string]*Meter)
	for name, u := range b.Users {
		if b.Rules.On && u.Rates != (rbac.Rates{}) {
			if meters[name] = old[name]; meters[name] == nil {
				meters[name] = &Meter{authorizer: g, user: name}
			}
			meters[name].setRates(u.Rates)
		}
	}
	for name, m := range old {
		if meters[name] == nil {
			m.setRates(rbac.Rates{})
		}
	}
	return meters
}

func (m *Meter) setRates(r rbac.Rates) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if r != m.rates { // a debt from the old limits must not outlast them
		m.rates, m.requests, m.bytes = r, tokenbucket.Bucket{}, tokenbucket.Bucket{}
	}
}

// MeterOf returns the meter of the caller, or nil if the caller has no limits.
func (g *Authorizer) MeterOf(ctx context.Context) *Meter {
	if len(g.state.Load().meters) == 0 {
		return nil
	}
	c, _ := g.Caller(ctx) // authorization reports any error
	return g.meterOf(c)
}

func (g *Authorizer) meterOf(c *rbac.Caller) *Meter {
	if c == nil {
		return nil
	}
	return g.state.Load().meters[c.User]
}

// Admit charges a request to the user. If the user is above a limit, it charges nothing and returns
// a RateLimited error.
func (m *Meter) Admit(request any) error {
	if m == nil {
		return nil
	}
	return m.AdmitBytes(sizeOf(request))
}

// AdmitBytes is like Admit, for a caller that knows the request's size. m must not be nil.
func (m *Meter) AdmitBytes(size int) error {
	waitMS, limit, unit := m.take(size)
	if waitMS == 0 {
		return nil
	}
	if report := m.authorizer.opts.RateLimited; report != nil {
		report()
	}
	f := fault.New(fault.RateLimited, "user %s has exceeded the limit of %d %s per second on this node",
		m.user, limit, unit).
		WithRemedy("retry in %d ms, or ask a cluster administrator to raise the limit", waitMS)
	f.RetryAfterMS = waitMS
	return f
}

// take removes the tokens of a request, or else returns the wait and the limit that causes it.
func (m *Meter) take(bytes int) (waitMS int64, limit uint64, unit string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.authorizer.opts.Mono()
	forRequests, forBytes := m.requests.Wait(now, float64(m.rates.Requests)), m.bytes.Wait(now, float64(m.rates.Bytes))
	switch {
	case forBytes > forRequests:
		return forBytes, m.rates.Bytes, "bytes"
	case forRequests > 0:
		return forRequests, m.rates.Requests, "requests"
	}
	m.requests.Take(1)
	m.bytes.Take(float64(bytes))
	return 0, 0, ""
}

// ChargeRequest charges a request that must not be rejected, even above the user's limit.
func (m *Meter) ChargeRequest() {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.requests.Wait(m.authorizer.opts.Mono(), float64(m.rates.Requests)) // refills first, as in takeBytes
	m.requests.Take(1)
}

// Charge charges the bytes of a response to the user.
func (m *Meter) Charge(response any) {
	if m != nil {
		m.takeBytes(sizeOf(response))
	}
}

// ChargeBytes is like Charge, for a caller that knows the response's size.
func (m *Meter) ChargeBytes(size int) {
	if m != nil {
		m.takeBytes(size)
	}
}

// takeBytes removes tokens for bytes, and returns how long the user must wait for more.
func (m *Meter) takeBytes(n int) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	now, rate := m.authorizer.opts.Mono(), float64(m.rates.Bytes)
	m.bytes.Wait(now, rate) // refills first, because the bucket is capped
	m.bytes.Take(float64(n))
	return time.Duration(m.bytes.Wait(now, rate)) * time.Millisecond
}

// maxPause is how often a paused stream checks whether its user's limit has changed.
const maxPause = 200 * time.Millisecond

// Wait blocks until the user may receive more bytes, or ctx is done.
func (m *Meter) Wait(ctx context.Context) {
	if m == nil {
		return
	}
	for wait := m.takeBytes(0); wait > 0 && !m.authorizer.stopping.Load(); wait = m.takeBytes(0) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(min(wait, maxPause)):
		}
	}
}

// StopPacing lets all streams continue at full speed, so that they do not delay a shutdown.
func (g *Authorizer) StopPacing() { g.stopping.Store(true) }

func sizeOf(message any) int {
	m, _ := message.(proto.Message)
	return proto.Size(m)
}
