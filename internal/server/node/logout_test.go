package node

import (
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestLogoutEndsOnlyItsSessionOnEveryNode(t *testing.T) {
	t.Parallel()
	first := startWithPasswords(t)
	o := testOptions(t.TempDir())
	o.HTTPAPI, o.Join = true, []string{first.PeerAddress()}
	second := &secured{Node: start(t, o), t: t, ctx: first.ctx}
	logIn := func() string {
		_, cookies := first.request("POST", "/v1/login", annsLogin)
		return auth.SessionCookie + "=" + cookies[0].Value
	}
	read := func(s *secured, headers ...string) int {
		code, _ := s.request("GET", "/v1/kv/default/a", "", headers...)
		return code
	}
	ended, other := logIn(), logIn()
	token := "Bearer " + tokenFor(first.ctx, t, first.ops, "program", "ann")
	poll.True(t, "the second node to serve the session", func() bool {
		return memberOf(second.Node) != nil && read(second, "Cookie", ended) == http.StatusOK
	})
	for range 2 { // The second time, there is nothing left to end.
		code, cookies := first.request("DELETE", "/v1/login", "", "Cookie", ended)
		if code != http.StatusNoContent || cookies[0].MaxAge >= 0 {
			t.Fatalf("the logout returns %d with %v", code, cookies)
		}
		for i, s := range []*secured{second, first} {
			got := [...]int{read(s, "Cookie", ended), read(s, "Cookie", other), read(s, "Authorization", token)}
			if got != [...]int{http.StatusUnauthorized, http.StatusOK, http.StatusOK} {
				t.Errorf("node %d: the ended session, another session and an API token get %v", i, got)
			}
		}
	}
	if code, _ := first.request("DELETE", "/v1/login", "", "Authorization", token); code != http.StatusBadRequest {
		t.Errorf("the logout of an API token, which stays valid, returns %d", code)
	}
}

func TestLogoutIsAuditedAndNotBackedUp(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": {"inspect:mail"}})
	s.mustCall(t, "root", "almanac.v1.Access/AlterUser", `{"name": "ann", "password": "pens"}`)
	access := almanacv1.NewAccessClient(s.conn)
	login, err := access.Login(s.ctx, &almanacv1.LoginRequest{User: "ann", Password: "pens"})
	wantCode(t, "logging in", err, codes.OK)
	s.secrets["ann"] = login.GetToken()
	s.mustCall(t, "ann", "almanac.v1.Access/Logout", "{}")

	backups := almanacv1.NewBackupsClient(s.conn)
	backup, err := backups.Begin(s.as("root"), &almanacv1.BackupsBeginRequest{})
	if err != nil {
		t.Fatal(err)
	}
	ann, err := catalogue.UserTable.Decode(backup.Users[0])
	if err != nil || len(ann.LoggedOut) > 0 || ann.Grants[0].String() != "inspect:mail" {
		t.Errorf("the backup has %+v, %v", ann, err)
	}
	_, err = backups.Load(s.as("root"), &almanacv1.BackupsLoadRequest{Users: backup.Users})
	wantCode(t, "restoring the same user", err, codes.OK)
	_, err = s.callJSON(t, "ann", "almanac.v1.Groups/List", ofTopic)
	wantCode(t, "using the ended login", err, codes.Unauthenticated)

	const want = `"user":"ann","proof":"login","address":"127.0.0.1","method":"/almanac.v1.Access/Logout"`
	if log := s.auditLog(t); !strings.Contains(log, want) {
		t.Errorf("the audit log lacks %s:\n%s", want, log)
	}
}
