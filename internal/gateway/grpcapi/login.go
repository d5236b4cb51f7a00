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
	// defaultLoginLifetime is the default lifetime of a login token, and maxLoginLifetime is the
	// longest that a client can request.
	defaultLoginLifetime = time.Hour
	maxLoginLifetime     = 8 * time.Hour
	// secretRotationInterval is how long one secret is used to sign login tokens. It is much longer
	// than a token's lifetime, so a token expires long before the secret has been rotated twice.
	secretRotationInterval = 24 * time.Hour

	// renewTimeout bounds how long a login waits for a new signing secret. Without this timeout,
	// the placement service would wait up to a minute for a node that is down.
	renewTimeout = 1500 * time.Millisecond

	// maxPasswordBytes is bcrypt's input limit. bcrypt ignores further bytes when it compares.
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

// acquire waits for a free slot to run bcrypt. The caller must call done to release the slot.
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

// checkBackoff returns a rate-limit error if this user and host are still in backoff after a wrong
// password.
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

// check verifies a user's password and updates the backoff state. u is nil if the user does not
// exist.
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
	// Check again, because concurrent attempts may have failed while this one waited for a slot.
	if err := p.checkBackoff(by, now); err != nil {
		return err
	}
	hash := p.dummyHash()
	if u != nil && len(u.Password) > 0 {
		hash = u.Password
	}
	// Accept a hash of the password with or without a leading byte order mark. The command-line
	// tool now strips that mark from a password file. Release 2026-12-25 did not, so a stored hash
	// may include the mark.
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

// LogInForAnHour calls LogIn with the default token lifetime. It is for APIs such as etcd's, in
// which clients cannot request a lifetime.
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
	by := loginSource{user: user}
	if p, ok := peer.FromContext(ctx); ok {
		by.host, _, _ = net.SplitHostPort(p.Addr.String())
	}
	if err := s.passwords.check(ctx, snapshot.Users[user], by, password, s.now()); err != nil {
		return "", err
	}
	now := cmp.Or(s.node.OracleTime(), s.now().UnixMilli())
	// Sign the token with the user record that was used to check the password, not with a newer
	// one. If the password has changed in the meantime, the token is then invalid, like the old
	// password.
	checked := *snapshot
	if checked.Rules.Secrets, err = s.loginSecrets(ctx, snapshot.Rules, now); err != nil {
		return "", err
	}
	return auth.Sign(&checked, user, now, lifetime)
}

// loginRecords returns the access control records against which to check a password. While access
// control is enabled, it returns the node's local copy of the records. This lets root log in
// without a quorum. It also prevents an unauthenticated caller from making the cluster read all
// records.
func (s *accounts) loginRecords(ctx context.Context, user string) (*rbac.Snapshot, error) {
	if s.authorizer.Open() {
		return s.catalogue.Access(ctx)
	}
	return s.authorizer.Records(ctx, user)
}

// loginSecrets returns the secrets for auth.Sign. If the cluster's signing secret is older than
// secretRotationInterval, loginSecrets also rotates it. The current login is still signed with the
// old secret, because other nodes may not have the new secret yet. A failed rotation is therefore
// harmless, and the next login retries the rotation.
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
	// The cluster had no signing secret until now. This happens at the first login after an
	// upgrade, because earlier releases stored passwords without creating a secret.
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
