package node

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// securedNode is a node with access control and an audit log, and a connection to it.
type securedNode struct {
	*Node
	conn    *grpc.ClientConn
	ctx     context.Context // of anonymous calls
	secrets map[string]string
}

// startSecured starts a node with the keyspace hr, the topic mail, and users with these grants.
func startSecured(t *testing.T, users map[string][]string) *securedNode {
	t.Helper()
	o := testOptions(t.TempDir())
	o.Audit, o.HTTPAPI = filepath.Join(t.TempDir(), "audit"), true
	s := &securedNode{Node: start(t, o), ctx: poll.Context(t, time.Minute), secrets: make(map[string]string)}
	var err error
	if s.conn, err = grpc.NewClient(s.Address(), grpc.WithTransportCredentials(insecure.NewCredentials())); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.conn.Close() })
	c := connect(t, s.Node)
	put(t, c, "a", "1")
	_, err = almanacv1.NewKeyspacesClient(s.conn).Create(s.ctx, &almanacv1.KeyspacesCreateRequest{Name: "hr"})
	wantCode(t, "creating a keyspace", err, codes.OK)
	_, err = almanacv1.NewEventsClient(s.conn).
		CreateTopic(s.ctx, &almanacv1.CreateTopicRequest{Name: "mail", Partitions: 1})
	wantCode(t, "creating a topic", err, codes.OK)
	for name, grants := range users {
		_, err = c.Access.CreateUser(s.ctx,
			&almanacv1.CreateUserRequest{User: &almanacv1.User{Name: name, Grants: grants}})
		wantCode(t, "creating a user", err, codes.OK)
		s.secrets[name] = tokenFor(s.ctx, t, c, name, name)
	}
	s.secrets["root"] = tokenFor(s.ctx, t, c, "root", "root")
	_, err = almanacv1.NewAccessClient(s.conn).Set(s.as("root"), &almanacv1.AccessSetRequest{On: true})
	wantCode(t, "enabling access control", err, codes.OK)
	return s
}

// as returns the context of calls by a user.
func (s *securedNode) as(user string) context.Context {
	return metadata.AppendToOutgoingContext(s.ctx, "authorization", "Bearer "+s.secrets[user])
}

// auditLog stops the node and returns its audit log.
func (s *securedNode) auditLog(t *testing.T) string {
	t.Helper()
	stop(s.Node)
	text, err := os.ReadFile(s.opts.Audit)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func wantCode(t *testing.T, what string, err error, want codes.Code) {
	t.Helper()
	if grpcstatus.Code(err) != want {
		t.Errorf("%s: got %v, want %v", what, err, want)
	}
}

func TestGuardRequiresReadPermission(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{
		"outsider": {"publish:mail", "subscribe:mail"},
		"partial":  {"publish:mail", "subscribe:mail", "read:hr/salary/*"},
		"reader":   {"publish:mail", "subscribe:mail", "read:hr/[salary/,)"},
	})
	events := almanacv1.NewEventsClient(s.conn)
	onlyIf := &almanacv1.Guard{Keyspace: "hr", Compares: []*almanacv1.Compare{
		{Key: []byte("salary/bob"), Value: []byte("91000"), Target: almanacv1.Compare_TARGET_VALUE,
			Relation: almanacv1.Compare_RELATION_EQUAL},
		{Key: []byte("salary/c"), End: []byte("z"), Target: almanacv1.Compare_TARGET_VALUE,
			Relation: almanacv1.Compare_RELATION_EQUAL},
	}}
	published, err := events.Publish(s.as("root"),
		&almanacv1.PublishRequest{Topic: "mail", Atomic: true, Events: []*almanacv1.NewEvent{
			{MessageId: "guarded", DelayMs: 1e7, OnlyIf: onlyIf}, {MessageId: "plain", DelayMs: 2e7},
		}})
	if err != nil || published.GetResults()[0].GetError() != nil {
		t.Fatal(published, err)
	}
	for user, want := range map[string]codes.Code{
		"outsider": codes.PermissionDenied, "partial": codes.PermissionDenied, "reader": codes.OK,
	} {
		ctx, ref := s.as(user), &almanacv1.EventRef{MessageId: "guarded"}
		got, err := events.Get(ctx, &almanacv1.EventsGetRequest{Topic: "mail", Event: ref})
		if err != nil {
			t.Fatal(err)
		}
		list, err := events.List(ctx, &almanacv1.EventsListRequest{Topic: "mail"})
		if err != nil {
			t.Fatal(err)
		}
		page, err := list.Recv()
		if err != nil {
			t.Fatal(err)
		}
		for _, g := range []*almanacv1.Guard{got.GetEvent().GetOnlyIf(), page.GetEvents()[0].GetOnlyIf()} {
			if g == nil || (g.String() != "") != (want == codes.OK) {
				t.Errorf("%s sees the guard %v", user, g)
			}
		}

		move := &almanacv1.EventsRescheduleRequest{Topic: "mail", Event: ref, DelayMs: 1e7}
		_, err = events.Reschedule(ctx, move)
		wantCode(t, user+" reschedules", err, want)
		if err != nil && strings.Contains(err.Error(), "salary") {
			t.Errorf("the error reveals a key: %v", err)
		}
		_, err = almanacv1.NewTransactionsClient(s.conn).Commit(ctx, &almanacv1.CommitRequest{
			Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Reschedule{Reschedule: move}}},
		})
		wantCode(t, user+" reschedules in a transaction", err, want)
		move.Event, move.DelayMs = &almanacv1.EventRef{MessageId: "plain"}, 2e7
		_, err = events.Reschedule(ctx, move)
		wantCode(t, user+" reschedules an event without a guard", err, codes.OK)
	}
}

func TestEmptyKeyspaceHeaderIsAuthorizedAsDefault(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"topics": {"manage:*"}, "keys": {"manage:default/*", "read:default/a"}})
	kv := pb.NewKVClient(s.conn)
	in := func(user string) context.Context {
		return metadata.AppendToOutgoingContext(s.as(user), "almanac-keyspace", "")
	}
	got, err := kv.Range(in("keys"), &pb.RangeRequest{Key: []byte("a")})
	wantCode(t, "reading", err, codes.OK)
	compaction := &pb.CompactionRequest{Revision: got.GetHeader().GetRevision()}
	_, err = kv.Compact(in("topics"), compaction)
	wantCode(t, "a manager of topics compacts", err, codes.PermissionDenied)
	_, err = kv.Compact(in("keys"), compaction)
	wantCode(t, "the manager of the keyspace compacts", err, codes.OK)
}

func TestAnonymousLearnsNoAddressesOrKeyspaceNames(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": nil})
	routes := func(ctx context.Context, keyspace string) error {
		stream, err := almanacv1.NewClusterClient(s.conn).Routes(ctx, &almanacv1.RoutesRequest{Keyspace: keyspace})
		if err == nil {
			_, err = stream.Recv()
		}
		return err
	}
	for _, keyspace := range []string{"hr", "missing"} {
		wantCode(t, "anonymous asks for the routes of "+keyspace, routes(s.ctx, keyspace), codes.Unauthenticated)
		wantCode(t, "ann asks for the routes of "+keyspace, routes(s.as("ann"), keyspace), codes.PermissionDenied)
		in := metadata.AppendToOutgoingContext(s.ctx, "almanac-keyspace", keyspace)
		_, err := pb.NewKVClient(s.conn).Range(in, &pb.RangeRequest{Key: []byte("a")})
		wantCode(t, "anonymous reads "+keyspace, err, codes.InvalidArgument) // etcd's "user name is empty"
		_, err = pb.NewKVClient(s.conn).Txn(in, &pb.TxnRequest{})
		wantCode(t, "anonymous sends an empty etcd transaction to "+keyspace, err, codes.InvalidArgument)
		_, err = almanacv1.NewKVClient(s.conn).Txn(s.ctx, &almanacv1.TxnRequest{Keyspace: keyspace})
		wantCode(t, "anonymous sends an empty transaction to "+keyspace, err, codes.Unauthenticated)
	}
	wantCode(t, "root asks for the routes of a missing keyspace", routes(s.as("root"), "missing"), codes.NotFound)
	wantCode(t, "anonymous asks for all routes", routes(s.ctx, ""), codes.Unauthenticated)
	wantCode(t, "ann asks for all routes", routes(s.as("ann"), ""), codes.OK)
	_, err := almanacv1.NewTransactionsClient(s.conn).Begin(s.ctx, &almanacv1.BeginRequest{})
	wantCode(t, "anonymous begins a transaction", err, codes.Unauthenticated)
	_, err = pb.NewClusterClient(s.conn).MemberList(s.ctx, &pb.MemberListRequest{})
	wantCode(t, "anonymous lists the members", err, codes.InvalidArgument)
}

func TestMemberListWorksForUserWithoutGrantsOverTLS(t *testing.T) {
	t.Parallel()
	ca, ann := newAuthority(t), certs.Dir{Path: t.TempDir(), Now: time.Now}
	if err := ca.NewUser(ann.Path, "ann"); err != nil {
		t.Fatal(err)
	}
	set, err := ann.Load()
	if err != nil {
		t.Fatal(err)
	}
	o := testOptions(t.TempDir())
	o.Certs = given(t, ca)
	n := start(t, o)
	put(t, connectAs(t, filepath.Join(ca.Path, certs.Root), n), "a", "1")
	config := &tls.Config{RootCAs: set.Pool(), Certificates: []tls.Certificate{set.Pair}}
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(credentials.NewTLS(config)))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	list, err := pb.NewClusterClient(conn).MemberList(poll.Context(t, time.Minute), &pb.MemberListRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if url := list.GetMembers()[0].GetClientURLs()[0]; url != "https://"+n.Address() {
		t.Errorf("the member is at %s", url)
	}
}

func TestAuditOmitsRestoredData(t *testing.T) {
	t.Parallel()
	s := startSecured(t, nil)
	data := []byte("restored data")
	// failures are audited too
	_, _ = almanacv1.NewBackupsClient(s.conn).Load(s.as("root"), &almanacv1.BackupsLoadRequest{
		Records: data, Users: [][]byte{data},
		Targets: []*almanacv1.BackupTarget{
			{Name: "copy", Owner: &almanacv1.BackupOwner{Keyspace: "shop", Record: data}},
		},
	})
	log := s.auditLog(t)
	if strings.Contains(log, base64.StdEncoding.EncodeToString(data)) || !strings.Contains(log, `"name":"copy"`) {
		t.Errorf("want the name of the target and none of its data:\n%s", log)
	}
}

func TestAuditNamesCallerOfProfilesAndOfOwnRevocation(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ops": {"admin"}})
	r, err := http.NewRequestWithContext(s.ctx, "GET", "http://"+s.HTTPAddress()+"/debug/pprof/goroutine", nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer "+s.secrets["ops"])
	r.Close = true
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	_ = resp.Body.Close()

	users := almanacv1.NewAccessClient(s.conn)
	_, err = users.AlterUser(s.as("ops"), &almanacv1.AlterUserRequest{Name: "ops", Password: new("first")})
	wantCode(t, "setting a password", err, codes.OK)
	login, err := users.Login(s.ctx, &almanacv1.LoginRequest{User: "ops", Password: "first"})
	wantCode(t, "logging in", err, codes.OK)
	s.secrets["ops"] = login.GetToken()
	_, err = users.AlterUser(s.as("ops"), &almanacv1.AlterUserRequest{Name: "ops", Password: new("second")})
	wantCode(t, "changing the password", err, codes.OK)

	log := s.auditLog(t)
	for _, want := range []string{
		`"user":"ops","proof":"token ops","address":"127.0.0.1","method":"/debug/pprof/goroutine","outcome":"done"`,
		`"user":"ops","proof":"login","address":"127.0.0.1","method":"/almanac.v1.Access/AlterUser","outcome":"done"`,
	} {
		if !strings.Contains(log, want) {
			t.Errorf("the audit log lacks %s:\n%s", want, log)
		}
	}
}
