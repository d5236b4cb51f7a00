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
	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

const (
	// defaultLoginLifetime is the default lifetime of a login token, and maxLoginLifetime is the
	// longest that a client can request.
	defaultLoginLifetime = time.Hour
	maxLoginLifetime     = 8 * time.Hour
	// secretRotationInterval is how long one secret is used to sign login tokens. It is much longer
	// than a token's lifetime, so every token expires long before its secret is dropped at the
	// second rotation.
	secretRotationInterval = 24 * time.Hour

	// loginIDLength gives 60 random bits, which tell apart a user's logins of the same second.
	loginIDLength = 12

	// renewTimeout limits how long a login waits for the placement service to store a new signing
	// secret. If a node is down, the placement service can take up to a minute to respond.
	renewTimeout = 1500 * time.Millisecond

	// maxPasswordBytes is the longest password that bcrypt supports. When bcrypt checks a password,
	// it ignores any further bytes.
	maxPasswordBytes = 72

	// After a wrong password, further logins of that user from the same host are rejected for a
	// while. The backoff starts at initialBackoff and doubles with each failure, up to maxBackoff.
	initialBackoff, maxBackoff = time.Second, time.Minute
	maxBackoffEntries          = 10_000
)

// passwords hashes and verifies passwords, and rate-limits failed logins. It runs at most two
// bcrypt operations at a time, because bcrypt is deliberately CPU-intensive.
type passwords struct {
	slots chan struct{}
	// dummyHash returns the hash of a random password. If a user does not exist, the login is
	// checked against this hash, so that the response time does not reveal which users exist.
	dummyHash func() []byte

	mu       sync.Mutex
	backoffs map[loginSource]loginBackoff
}

type loginSource struct{ user, host string }

type loginBackoff struct {
	until time.Time
	next  time.Duration
}

func newPasswords() *passwords {
	return &passwords{
		slots: make(chan struct{}, 2), backoffs: make(map[loginSource]loginBackoff),
		dummyHash: sync.OnceValue(func() []byte {
			hash, _ := bcrypt.GenerateFromPassword([]byte(rand.Text()), bcrypt.DefaultCost)
			return hash
		}),
	}
}

// acquire waits for a free slot to run bcrypt. The caller must call the returned function to
// release the slot.
func (p *passwords) acquire(ctx context.Context) (done func(), err error) {
	select {
	case p.slots <- struct{}{}:
		return func() { <-p.slots }, nil
	case <-ctx.Done():
		return nil, fault.New(fault.Busy, "too many concurrent logins").WithRemedy("retry shortly")
	}
}

// HashPassword returns the bcrypt hash of a password, as it is stored in a user's record.
func (s *accounts) HashPassword(ctx context.Context, password string) ([]byte, error) {
	return s.passwords.hash(ctx, password)
}

func (p *passwords) hash(ctx context.Context, password string) ([]byte, error) {
	if len(password) > maxPasswordBytes {
		return nil, fault.New(fault.TooLarge, "the password is too long: it has %d bytes",
			len(password)).WithRemedy("use a password of at most %d bytes", maxPasswordBytes)
	}
	done, err := p.acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer done()
	return bcrypt.GenerateFromPassword([]byte(password), bcrypt.DefaultCost)
}

// checkBackoff returns a rate-limit error if the user recently sent a wrong password from the same
// host, and the backoff period has not ended yet.
func (p *passwords) checkBackoff(by loginSource, now time.Time) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	wait := p.backoffs[by].until.Sub(now)
	if wait <= 0 {
		return nil
	}
	e := fault.New(fault.RateLimited, "logins are temporarily blocked because the last password was wrong").
		WithRemedy("wait for %v before the next attempt",
			wait.Round(time.Second)+time.Second)
	e.RetryAfterMS = wait.Milliseconds() + 1
	return e
}

// check verifies a user's password, and updates the backoff for failed logins. The caller passes
// nil for u if the user does not exist.
func (p *passwords) check(ctx context.Context, u *rbac.User, by loginSource, password string, now time.Time) error {
	// No user can have such a long name. Reject it early, so that it is not stored in p.backoffs.
	if len(by.user) > rbac.MaxNameBytes {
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
	// Check the backoff again. Other logins might have failed while this one waited for its turn to
	// run bcrypt.
	if err := p.checkBackoff(by, now); err != nil {
		return err
	}
	hash := p.dummyHash()
	if u != nil && len(u.Password) > 0 {
		hash = u.Password
	}
	// Also try the password with a byte order mark in front. Release 2026-12-25 did not strip that
	// mark when it read a password file, so the stored hash might include the mark.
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
	next := backoff.Next(last, initialBackoff, maxBackoff)
	p.backoffs[by] = loginBackoff{until: now.Add(next), next: next}
	return wrongPassword(by.user)
}

// matches reports whether a password matches a bcrypt hash. It checks the length itself, because
// bcrypt ignores the end of an overlong password.
func matches(hash []byte, password string) bool {
	return bcrypt.CompareHashAndPassword(hash, []byte(password)) == nil && len(password) <= maxPasswordBytes
}

func wrongPassword(user string) error {
	return fault.New(fault.Unauthenticated, "there is no user %.100q with this password",
		user).WithRemedy("check the name and the password")
}

// Login implements almanacv1.AccessServer.
func (s *accessServer) Login(ctx context.Context, r *almanacv1.LoginRequest) (*almanacv1.LoginResponse, error) {
	// Compare in milliseconds, because converting to a Duration could overflow.
	if r.LastsMs < 0 || r.LastsMs > maxLoginLifetime.Milliseconds() {
		return nil, s.status(fault.New(fault.Invalid, "a login lifetime of %d ms is out of range", r.LastsMs).
			WithRemedy("request a positive lifetime of up to %v", maxLoginLifetime))
	}
	lifetime := cmp.Or(time.Duration(r.LastsMs)*time.Millisecond, defaultLoginLifetime)
	token, err := s.LogIn(ctx, r.User, r.Password, lifetime)
	return &almanacv1.LoginResponse{Token: token, LastsMs: lifetime.Milliseconds()}, s.status(err)
}

// LogInForAnHour calls LogIn with the default token lifetime. Use it for APIs that do not let
// clients choose a lifetime, such as the etcd API.
func (s *accounts) LogInForAnHour(ctx context.Context, user, password string) (string, error) {
	return s.LogIn(ctx, user, password, defaultLoginLifetime)
}

// LogIn verifies a user's password, and returns a token that authenticates the user for the given
// lifetime.
func (s *accounts) LogIn(ctx context.Context, user, password string, lifetime time.Duration) (string, error) {
	token, err := s.logIn(ctx, user, password, lifetime)
	method, ok := grpc.Method(ctx)
	if !ok { // the call arrived over HTTP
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
	if snapshot.Users[user] == nil { // a restore may be about to create the user
		if err := s.authorizer.CheckRestored(ctx); err != nil {
			return "", err
		}
	}
	by := loginSource{user: user}
	if p, ok := peer.FromContext(ctx); ok {
		by.host, _, _ = net.SplitHostPort(p.Addr.String())
	}
	if err := s.passwords.check(ctx, snapshot.Users[user], by, password, s.now()); err != nil {
		return "", err
	}
	now := s.nowMS()
	// Sign the token using the same user record that the password was checked against. If the
	// password has been changed since that check, the token must be invalid too.
	checked := *snapshot
	if checked.Rules.Secrets, err = s.loginSecrets(ctx, snapshot.Rules, now); err != nil {
		return "", err
	}
	return auth.Sign(&checked, user, rand.Text()[:loginIDLength], now, lifetime)
}

// loginRecords returns the access control records that a login's password is checked against.
//
// While access control is enabled, it returns this node's cached copy, for two reasons. The user
// root can then log in even if the cluster has no quorum. And an unauthenticated caller cannot
// force the cluster to read all records.
func (s *accounts) loginRecords(ctx context.Context, user string) (*rbac.Snapshot, error) {
	if s.authorizer.Open() {
		return s.catalogue.Access(ctx)
	}
	return s.authorizer.Records(ctx, user)
}

// loginSecrets returns the secrets with which auth.Sign signs a login token. If the newest secret
// is older than secretRotationInterval, loginSecrets also adds a new one. The current login still
// uses the old secret, because other nodes might not know the new one yet. A failure to add the
// secret is therefore harmless, and the next login tries again.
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
	// This login has just tried to create the cluster's first signing secret. That happens at the
	// first login after an upgrade from a release that stored passwords but no secret.
	if err == nil {
		return to.Rules.Secrets, nil
	}
	return nil, fault.New(fault.Unavailable, "the cluster does not yet have a secret for signing login tokens: %v",
		err).
		WithRemedy("retry shortly")
}

func newSecret(nowMS int64) rbac.Secret {
	secret := rbac.Secret{MadeMS: nowMS}
	_, _ = rand.Read(secret.Key[:]) // never fails
	return secret
}
