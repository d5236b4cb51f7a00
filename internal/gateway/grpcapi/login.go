package grpcapi

import (
	"cmp"
	"context"
	"crypto/rand"
	"net"
	"sync"
	"time"

	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

const (
	// defaultLoginLifetime is how long a login counts, and maxLoginLifetime the most that a client can ask for.
	defaultLoginLifetime = time.Hour
	maxLoginLifetime     = 8 * time.Hour
	// secretRotationInterval is how long a secret signs logins. What it has signed ends long before the second
	// secret after it.
	secretRotationInterval = 24 * time.Hour

	// renewTimeout bounds how long a login waits for a new secret. Placement would otherwise wait
	// up to a minute for a node that is down.
	renewTimeout = 1500 * time.Millisecond

	// maxPasswordBytes is bcrypt's limit. It ignores further bytes when it compares.
	maxPasswordBytes = 72

	// After a wrong password, the same user must wait at the same address: a second, then twice as
	// long each time.
	initialBackoff, maxBackoff = time.Second, time.Minute
	maxBackoffEntries          = 10_000
)

// passwords compares passwords, two at a time, because that takes a processor's time on purpose.
type passwords struct {
	slots     chan struct{}
	dummyHash func() []byte // a hash of no password, so that unknown users take as long

	mu       sync.Mutex
	backoffs map[loginSource]backoff
}

type loginSource struct{ user, host string }

type backoff struct {
	until time.Time
	next  time.Duration
}

func newPasswords() *passwords {
	return &passwords{
		slots: make(chan struct{}, 2), backoffs: make(map[loginSource]backoff),
		dummyHash: sync.OnceValue(func() []byte {
			hash, _ := bcrypt.GenerateFromPassword([]byte(rand.Text()), bcrypt.DefaultCost)
			return hash
		}),
	}
}

// acquire waits until a password may be worked on. done must be called afterwards.
func (p *passwords) acquire(ctx context.Context) (done func(), err error) {
	select {
	case p.slots <- struct{}{}:
		return func() { <-p.slots }, nil
	case <-ctx.Done():
		return nil, fault.New(fault.Busy, "too many people log in at the same time").WithRemedy("try again in a moment")
	}
}

// HashPassword returns what a user's record has of a password.
func (s *accounts) HashPassword(ctx context.Context, password string) ([]byte, error) {
	return s.passwords.hash(ctx, password)
}

func (p *passwords) hash(ctx context.Context, password string) ([]byte, error) {
	if len(password) > maxPasswordBytes {
		return nil, fault.New(fault.TooLarge, "the password has %d bytes",
			len(password)).WithRemedy("use one of up to %d", maxPasswordBytes)
	}
	done, err := p.acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer done()
	return bcrypt.GenerateFromPassword([]byte(password), bcrypt.DefaultCost)
}

// checkBackoff refuses a user at an address who must wait after a wrong password.
func (p *passwords) checkBackoff(by loginSource, now time.Time) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	wait := p.backoffs[by].until.Sub(now)
	if wait <= 0 {
		return nil
	}
	e := fault.New(fault.RateLimited, "the last password was wrong").WithRemedy("wait for %v before the next try",
		wait.Round(time.Second)+time.Second)
	e.RetryAfterMS = wait.Milliseconds() + 1
	return e
}

// check says whether a password is that of a user. u is nil if there is no such user.
func (p *passwords) check(ctx context.Context, u *rbac.User, by loginSource, password string, now time.Time) error {
	if len(by.user) > rbac.MaxNameBytes { // no user has such a name, and pauses would keep it in memory
		return wrongPassword(by.user)
	}
	if err := p.checkBackoff(by, now); err != nil {
		return err
	}
	done, err := p.acquire(ctx)
	if err != nil {
		return err
	}
	defer done()
	if err := p.checkBackoff(by, now); err != nil { // others have guessed while this one waited
		return err
	}
	hash := p.dummyHash()
	if u != nil && len(u.Password) > 0 {
		hash = u.Password
	}
	// Release 2026-12-25 kept the byte order mark of a password file, which the command line now
	// drops.
	wrong := !matches(hash, password) && !matches(hash, "\uFEFF"+password)
	p.mu.Lock()
	defer p.mu.Unlock()
	if !wrong {
		delete(p.backoffs, by)
		return nil
	}
	last := p.backoffs[by].next
	if len(p.backoffs) >= maxBackoffEntries {
		for other, pause := range p.backoffs {
			if pause.until.Before(now) || len(p.backoffs) >= maxBackoffEntries {
				delete(p.backoffs, other)
			}
		}
	}
	next := min(max(2*last, initialBackoff), maxBackoff)
	p.backoffs[by] = backoff{until: now.Add(next), next: next}
	return wrongPassword(by.user)
}

// matches reports whether a password has a hash. bcrypt itself ignores the end of a long password.
func matches(hash []byte, password string) bool {
	return bcrypt.CompareHashAndPassword(hash, []byte(password)) == nil && len(password) <= maxPasswordBytes
}

func wrongPassword(user string) error {
	return fault.New(fault.Unauthenticated, "there is no user %.100q with this password",
		user).WithRemedy("check the name and the password")
}

// Login implements almanacv1.AccessServer.
func (s *accessServer) Login(ctx context.Context, r *almanacv1.LoginRequest) (*almanacv1.LoginResponse, error) {
	if r.LastsMs < 0 || r.LastsMs > maxLoginLifetime.Milliseconds() { // checked in ms: a Duration can overflow
		return nil, s.status(fault.New(fault.Invalid, "a login can't last for %d ms", r.LastsMs).
			WithRemedy("ask for a positive lifetime of up to %v", maxLoginLifetime))
	}
	lifetime := cmp.Or(time.Duration(r.LastsMs)*time.Millisecond, defaultLoginLifetime)
	token, err := s.LogIn(ctx, r.User, r.Password, lifetime)
	return &almanacv1.LoginResponse{Token: token, LastsMs: lifetime.Milliseconds()}, s.status(err)
}

// LogInForAnHour is LogIn for clients that cannot say how long it should last.
func (s *accounts) LogInForAnHour(ctx context.Context, user, password string) (string, error) {
	return s.LogIn(ctx, user, password, defaultLoginLifetime)
}

// LogIn returns a token that proves a user for some time, if the password is his.
func (s *accounts) LogIn(ctx context.Context, user, password string, lifetime time.Duration) (string, error) {
	token, err := s.logIn(ctx, user, password, lifetime)
	method, ok := grpc.Method(ctx)
	if !ok { // over HTTP
		method = almanacv1.Access_Login_FullMethodName
	}
	s.authorizer.LoggedIn(ctx, method, user, err)
	return token, err
}

func (s *accounts) logIn(ctx context.Context, user, password string, lifetime time.Duration) (string, error) {
	snapshot, err := s.loginRecords(ctx, user)
	if err != nil {
		return "", err
	}
	by := loginSource{user: user}
	if p, ok := peer.FromContext(ctx); ok {
		by.host, _, _ = net.SplitHostPort(p.Addr.String())
	}
	if err := s.passwords.check(ctx, snapshot.Users[user], by, password, s.now()); err != nil {
		return "", err
	}
	now := cmp.Or(s.node.OracleTime(), s.now().UnixMilli())
	checked := *snapshot // the token must end with the password that was checked, even if that has just changed
	if checked.Rules.Secrets, err = s.loginSecrets(ctx, snapshot.Rules, now); err != nil {
		return "", err
	}
	return auth.Sign(&checked, user, now, lifetime)
}

// loginRecords returns the records against which to check a password. While access control is
// enabled, it uses the node's own copy: root can then log in without a quorum, and an
// unauthenticated caller cannot make the cluster read all records.
func (s *accounts) loginRecords(ctx context.Context, user string) (*rbac.Snapshot, error) {
	if s.authorizer.Open() {
		return s.catalogue.Access(ctx)
	}
	return s.authorizer.Records(ctx, user)
}

// loginSecrets returns the secrets for auth.Sign, and adds a new one to the cluster's if that is
// due. The old secret signs until all nodes know the new one, so a renewal that fails does no harm:
// the next login tries again.
func (s *accounts) loginSecrets(ctx context.Context, rules rbac.Rules, now int64) ([]rbac.Secret, error) {
	old := rules.Secrets
	if len(old) > 0 && now-old[0].MadeMS <= secretRotationInterval.Milliseconds() {
		return old, nil
	}
	to := &wire.ChangeAccess{Rules: rules}
	to.Rules.Changes++
	to.Rules.Secrets = append([]rbac.Secret{newSecret(now)}, old[:min(len(old), rbac.MaxSecrets-1)]...)
	renewing, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	_, err := s.catalogue.CallPlacement(renewing, &wire.PlacementRequest{ChangeAccess: to})
	if len(old) > 0 {
		return old, nil
	}
	// An earlier release stored the passwords, and this is the cluster's first login.
	if err == nil {
		return to.Rules.Secrets, nil
	}
	return nil, fault.New(fault.Unavailable, "the cluster has no secret for signing logins yet: %v", err).
		WithRemedy("try again in a moment")
}

func newSecret(nowMS int64) rbac.Secret {
	secret := rbac.Secret{MadeMS: nowMS}
	_, _ = rand.Read(secret.Key[:]) // never fails
	return secret
}
