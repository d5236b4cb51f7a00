package grpcapi

import (
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// The backoff grows with each wrong password. It does not affect other callers, and it applies to
// unknown users in the same way.
func TestPasswordCheckBacksOffAfterFailure(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("right"), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	p, ann, now := newPasswords(), &rbac.User{Name: "ann", Password: hash}, time.Unix(1000, 0)
	here, there := loginSource{"ann", "here"}, loginSource{"ann", "there"}
	for i, x := range []struct {
		by       loginSource
		u        *rbac.User
		password string
		later    time.Duration
		want     fault.Kind
	}{
		{here, ann, "right", 0, 0},
		{here, ann, "wrong", 0, fault.Unauthenticated},
		{here, ann, "right", 999 * time.Millisecond, fault.RateLimited},
		{there, ann, "right", 0, 0},
		{here, ann, "wrong", time.Millisecond, fault.Unauthenticated},
		{here, ann, "right", time.Second, fault.RateLimited},
		{here, ann, "right", time.Second, 0},
		{loginSource{"bob", "here"}, nil, "right", 0, fault.Unauthenticated},
		{loginSource{"bob", "here"}, nil, "right", 0, fault.RateLimited},
	} {
		now = now.Add(x.later)
		if err := p.check(t.Context(), x.u, x.by, x.password, now); fault.KindOf(err) != x.want {
			t.Errorf("%d: %v", i, err)
		}
	}
}

// Concurrent guesses cannot bypass the backoff that follows a wrong password.
func TestPasswordBackoffAppliesToConcurrentGuesses(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("right"), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	p, ann, now := newPasswords(), &rbac.User{Name: "ann", Password: hash}, time.Unix(1000, 0)
	var compared atomic.Int64
	var guesses sync.WaitGroup
	for range 100 {
		guesses.Go(func() {
			if fault.KindOf(p.check(t.Context(), ann, loginSource{"ann", "here"}, "wrong",
				now)) == fault.Unauthenticated {
				compared.Add(1)
			}
		})
	}
	guesses.Wait()
	if n := compared.Load(); n < 1 || n > int64(cap(p.slots)) {
		t.Errorf("%d of 100 guesses were compared with the password", n)
	}
	if err := p.check(t.Context(), ann, loginSource{"ann", "there"}, "right", now); err != nil {
		t.Errorf("the user himself, elsewhere: %v", err)
	}
}

// Longer passwords are rejected, because bcrypt would ignore the extra bytes.
func TestPasswordIsLimitedTo72Bytes(t *testing.T) {
	for n, want := range map[int]fault.Kind{72: 0, 73: fault.TooLarge} {
		if _, err := newPasswords().hash(t.Context(), strings.Repeat("x", n)); fault.KindOf(err) != want {
			t.Errorf("%d bytes: %v", n, err)
		}
	}
}

func TestPasswordCheckAcceptsHashWithByteOrderMark(t *testing.T) {
	p := newPasswords()
	hash, err := p.hash(t.Context(), "\uFEFFpens")
	if err != nil {
		t.Fatal(err)
	}
	if err := p.check(t.Context(), &rbac.User{Password: hash}, loginSource{user: "ann"}, "pens",
		time.Now()); err != nil {
		t.Error(err)
	}
}

func TestPasswordCheckRejectsOversizedInput(t *testing.T) {
	password := strings.Repeat("x", 72)
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	p, now := newPasswords(), time.Unix(1000, 0)
	err = p.check(t.Context(), nil, loginSource{strings.Repeat("n", rbac.MaxNameBytes+1), "here"}, "wrong", now)
	if fault.KindOf(err) != fault.Unauthenticated || len(p.backoffs) > 0 {
		t.Errorf("a long name: %v, and %d names are kept", err, len(p.backoffs))
	}
	err = p.check(t.Context(), &rbac.User{Name: "ann", Password: hash}, loginSource{"ann", "here"},
		password+"more", now)
	if fault.KindOf(err) != fault.Unauthenticated {
		t.Errorf("the password with a suffix: %v", err)
	}
}
