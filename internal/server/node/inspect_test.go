package node

import (
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const (
	ofTopic     = `{"topic": "mail"}`
	ofGroup     = `{"topic": "mail", "group": "g"}`
	ofJob       = `{"topic": "mail", "group": "g", "event": {"messageId": "dead"}}`
	ofJobs      = `{"topic": "mail", "group": "g", "events": [{"messageId": "dead"}]}`
	ofDead      = `{"topic": "mail", "group": "g", "selector": {"states": ["JOB_STATE_DEAD"]}}`
	ofLetters   = `{"select": {"topic": "mail", "group": "g"}}`
	ofSchedule  = `{"topic": "mail", "name": "yearly"}`
	ofReference = `{"reference": {"topic": "mail"}}`
)

// topicReads has requests that `inspect:mail` must allow, by method. The test replaces REFERENCE.
var topicReads = map[string][]string{
	"almanac.v1.Events/Get":    {`{"topic": "mail", "event": {"messageId": "dead"}}`},
	"almanac.v1.Events/List":   {ofTopic},
	"almanac.v1.Events/Count":  {ofTopic},
	"almanac.v1.Events/Replay": {ofTopic},

	"almanac.v1.Groups/List":     {ofTopic},
	"almanac.v1.Groups/Describe": {ofGroup},
	"almanac.v1.Groups/LastHour": {ofGroup},
	"almanac.v1.Schedules/Get":   {ofSchedule},
	"almanac.v1.Schedules/List":  {ofTopic},

	"almanac.v1.DeadLetters/List": {ofLetters},
	"almanac.v1.DeadLetters/Get":  {`{"select": {"topic": "mail", "group": "g", "partition": 0, "number": NUMBER}}`},
	"almanac.v1.Jobs/List":        {ofDead},
	"almanac.v1.Jobs/Count":       {ofDead},
	"almanac.v1.Jobs/Stats":       {ofGroup},

	"almanac.v1.Records/Load":     {ofJobs},
	"almanac.v1.Records/Await":    {withFields(ofJobs, `"waitMs": 0`)},
	"almanac.v1.Records/AwaitAll": {withFields(ofJobs, `"waitMs": 0`)},
	"almanac.v1.Records/Describe": {ofJob, withFields(ofJob, `"steps": true`, `"anyOrderingKey": true`)},

	"cronos_db.EventService/Replay":                     {ofTopic},
	"cronos_db.EventService/GetEventState":              {`{"reference": REFERENCE}`},
	"cronos_db.ConsumerGroupService/ListConsumerGroups": {ofTopic},
}

// topicChanges has requests that need another grant on the topic, apart from `manage`.
var topicChanges = map[string][]string{
	"almanac.v1.Events/Publish":          {ofTopic},
	"almanac.v1.Events/Cancel":           {ofTopic},
	"almanac.v1.Events/CancelWhere":      {ofTopic, withFields(ofTopic, `"dryRun": true`)},
	"almanac.v1.Events/Reschedule":       {ofTopic},
	"almanac.v1.Events/Replay":           {ofGroup},
	"almanac.v1.Events/Subscribe":        {`{"open": ` + ofGroup + `}`},
	"almanac.v1.Events/Receive":          {ofGroup},
	"almanac.v1.Events/UpdateDeliveries": {ofGroup},

	"almanac.v1.Groups/Create":       {ofGroup},
	"almanac.v1.Groups/Alter":        {ofGroup},
	"almanac.v1.Groups/Reset":        {ofGroup, withFields(ofGroup, `"dryRun": true`)},
	"almanac.v1.Groups/Delete":       {ofGroup},
	"almanac.v1.DeadLetters/Redrive": {ofLetters},
	"almanac.v1.DeadLetters/Purge":   {ofLetters},
	"almanac.v1.Jobs/Retry":          {ofJob},
	"almanac.v1.Jobs/Change":         {ofDead, withFields(ofDead, `"dryRun": true`)},
	"almanac.v1.Records/Write":       {ofGroup},
	"almanac.v1.Records/Signal":      {ofTopic},
	"almanac.v1.Transactions/Commit": {
		`{"items": [{"publish": ` + ofTopic + `}]}`, `{"items": [{"cancel": ` + ofTopic + `}]}`,
		`{"items": [{"reschedule": ` + ofTopic + `}]}`, `{"items": [{"signal": ` + ofTopic + `}]}`,
		`{"items": [{"ack": ` + ofGroup + `}]}`, `{"items": [{"step": ` + ofGroup + `}]}`,
	},

	"cronos_db.EventService/Publish":                     {`{"event": ` + ofTopic + `}`},
	"cronos_db.EventService/PublishBatch":                {`{"events": [` + ofTopic + `]}`},
	"cronos_db.EventService/Subscribe":                   {ofTopic},
	"cronos_db.EventService/CancelEvent":                 {ofReference},
	"cronos_db.EventService/RescheduleEvent":             {ofReference},
	"cronos_db.ConsumerGroupService/CreateConsumerGroup": {ofTopic},
}

// ungatedMethods matches the methods that accept a request without a particular grant. They change
// no topic, or their handlers authorize each part of a request.
var ungatedMethods = regexp.MustCompile(`^(grpc\.|` + strings.Join([]string{
	`almanac.v1.(Access/(WhoAmI|Login|Logout)|Cluster/(Level|Routes)|Keyspaces/List|KV/Stream)`,
	`almanac.v1.(Events/(ListTopics|DescribeTopic|ReceiveAny)|Transactions/(Begin|Turn))`,
	`almanac.v1.(Jobs/Locate|Schedules/ListAll)`,
	`cronos_db.(EventService/Ack|PartitionService/ListPartitions|ConsumerGroupService/(Get|Rebalance)ConsumerGroup)`,
	`etcdserverpb.(KV/Txn|Watch/Watch|Lease/LeaseKeepAlive|Cluster/MemberList|Auth/Authenticate)`,
}, "$|") + "$)")

func withFields(object string, fields ...string) string {
	return strings.TrimSuffix(object, "}") + ", " + strings.Join(fields, ", ") + "}"
}

func methodNamed(t *testing.T, name string) protoreflect.MethodDescriptor {
	t.Helper()
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.ReplaceAll(name, "/", ".")))
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return d.(protoreflect.MethodDescriptor)
}

// callJSON calls a method of any kind with one request, and returns all responses as JSON.
func (s *securedNode) callJSON(t *testing.T, user, method, text string) (responses string, err error) {
	t.Helper()
	m := methodNamed(t, method)
	request := dynamicpb.NewMessage(m.Input())
	if err := protojson.Unmarshal([]byte(text), request); err != nil {
		t.Fatalf("%s %s: %v", method, text, err)
	}
	ctx, cancel := context.WithCancel(s.as(user))
	defer cancel()
	stream, err := s.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/"+method)
	if err != nil {
		t.Fatal(err)
	}
	_ = stream.SendMsg(request) // RecvMsg returns the cause of a failure.
	_ = stream.CloseSend()
	for {
		response := dynamicpb.NewMessage(m.Output())
		if err := stream.RecvMsg(response); errors.Is(err, io.EOF) {
			return responses, nil
		} else if err != nil {
			return responses, err
		}
		responses += protojson.Format(response)
	}
}

func (s *securedNode) mustCall(t *testing.T, user, method, text string) string {
	t.Helper()
	responses, err := s.callJSON(t, user, method, text)
	if err != nil {
		t.Fatalf("%s calls %s %s: %v", user, method, text, err)
	}
	return responses
}

// requestOnMail returns a request that names the topic mail and a key, where the method has such
// fields, so that it gets as far as its authorization.
func requestOnMail(t *testing.T, method string) string {
	fields := map[string]any{}
	input := methodNamed(t, method).Input().Fields()
	for i := range input.Len() {
		f := input.Get(i)
		switch {
		case f.Name() == "topic", f.Name() == "name", f.Name() == "key":
			fields[f.JSONName()] = "mail" // This is valid base64 too.
		case f.Name() == "leader" && f.Message() != nil:
			fields[f.JSONName()] = map[string]string{"name": "mail", "key": "mail"}
		}
	}
	text, err := json.Marshal(fields)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// fillMail gives the topic mail a schedule, a pending event, and the group g with a dead job and a
// ready one. The result completes the requests in topicReads.
func fillMail(t *testing.T, s *securedNode) *strings.Replacer {
	s.mustCall(t, "root", "almanac.v1.Groups/Create", ofGroup)
	s.mustCall(t, "root", "almanac.v1.Schedules/Put", withFields(ofSchedule, `"definition": {"cron": "0 0 29 2 *"}`))
	s.mustCall(t, "root", "almanac.v1.Events/Publish", withFields(ofTopic, `"events": [{"messageId": "dead"}]`))
	received, err := almanacv1.NewEventsClient(s.conn).
		Receive(s.as("root"), &almanacv1.ReceiveRequest{Topic: "mail", Group: "g", Max: 1})
	if len(received.GetEvents()) != 1 {
		t.Fatal(received, err)
	}
	giveUp := fmt.Sprintf(`"updates": [{"id": %q, "action": "DELIVERY_ACTION_GIVE_UP"}]`, received.Events[0].Id)
	s.mustCall(t, "root", "almanac.v1.Events/UpdateDeliveries", withFields(ofGroup, giveUp))
	s.mustCall(t, "root", "almanac.v1.Events/Publish", withFields(ofTopic, `"events": [{"messageId": "ready"}]`))
	dead, err := almanacv1.NewJobsClient(s.conn).List(s.as("root"),
		&almanacv1.JobsListRequest{Topic: "mail", Group: "g", State: almanacv1.JobState_JOB_STATE_DEAD})
	if len(dead.GetJobs()) != 1 {
		t.Fatal(dead, err)
	}
	later := cronosEvent("mail", "pending")
	later.ScheduleTs = time.Now().Add(time.Hour).UnixMilli()
	published, err := cronosdb.NewEventServiceClient(s.conn).Publish(s.as("root"), &cronosdb.PublishRequest{Event: later})
	if !published.GetSuccess() {
		t.Fatal(published, err)
	}
	return strings.NewReplacer("NUMBER", fmt.Sprint(dead.Jobs[0].GetNumber()), "REFERENCE",
		fmt.Sprintf(`{"topic": "mail", "messageId": "pending", "offset": %d, "term": %d}`, published.Offset, published.Term))
}

// A new method fails this test until it needs a grant that is not on topics, or is in one of the
// three lists above.
func TestInspectReadsEverythingAndChangesNothing(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{
		"support": {"inspect:ma*"}, "worker": {"subscribe:mail"}, "outsider": {"inspect:mail2", "view"},
	})
	complete := fillMail(t, s)
	state := func() string {
		return s.mustCall(t, "root", "almanac.v1.Groups/List", ofTopic) +
			s.mustCall(t, "root", "almanac.v1.Events/List", ofTopic) +
			s.mustCall(t, "root", "almanac.v1.Jobs/List", withFields(ofGroup,
				`"selector": {"states": ["JOB_STATE_PENDING", "JOB_STATE_RUNNING", "JOB_STATE_DEAD"]}`))
	}
	before := state()
	wantDenial := func(user, method, request, grant string) {
		_, err := s.callJSON(t, user, method, request)
		if grpcstatus.Code(err) != codes.PermissionDenied || !regexp.MustCompile(grant).MatchString(err.Error()) {
			t.Errorf("%s calls %s %s: got %v, want a denial with %s", user, method, request, err, grant)
		}
	}
	for method, requests := range topicReads {
		for _, request := range requests {
			request = complete.Replace(request)
			for _, user := range []string{"support", "worker"} {
				if _, err := s.callJSON(t, user, method, request); err != nil {
					t.Errorf("%s calls %s %s: %v", user, method, request, err)
				}
			}
			wantDenial("outsider", method, request, "inspect:mail")
			// A worker creates a missing group on first use, but a read must not.
			_, _ = s.callJSON(t, "support", method, strings.ReplaceAll(request, `"g"`, `"missing"`))
		}
	}
	for method, requests := range topicChanges {
		for _, request := range requests {
			wantDenial("support", method, request, "(publish|subscribe):mail")
		}
	}
	topicGrant := regexp.MustCompile("grant (publish|subscribe|inspect):")
	for service, info := range memberOf(s.Node).servers.client.GetServiceInfo() {
		for _, m := range info.Methods {
			method := service + "/" + m.Name
			if topicReads[method] != nil || topicChanges[method] != nil || ungatedMethods.MatchString(method) {
				continue
			}
			_, err := s.callJSON(t, "support", method, requestOnMail(t, method))
			rejected := slices.Contains([]codes.Code{codes.PermissionDenied, codes.Unimplemented}, grpcstatus.Code(err))
			if !rejected || topicGrant.MatchString(err.Error()) {
				t.Errorf("%s is in none of the lists, and returns %v", method, err)
			}
		}
	}

	for method, x := range map[string]struct{ request, want string }{
		"almanac.v1.Events/ListTopics":                    {`{"withGroup": "g"}`, "mail"},
		"almanac.v1.Events/DescribeTopic":                 {`{"name": "mail"}`, "mail"},
		"almanac.v1.Events/ReceiveAny":                    {`{"sources": [` + ofGroup + `]}`, "subscribe:mail"},
		"cronos_db.ConsumerGroupService/GetConsumerGroup": {`{"groupId": "g"}`, "mail"},
	} {
		if got := s.mustCall(t, "support", method, x.request); !strings.Contains(got, x.want) {
			t.Errorf("%s returns %s, without %s", method, got, x.want)
		}
	}
	for request, want := range map[string]int{
		"GET tail?from_ms=1": http.StatusOK, "POST events": http.StatusForbidden,
		"GET groups/missing/events": http.StatusForbidden, "POST groups/g/acks": http.StatusForbidden,
	} {
		verb, path, _ := strings.Cut(request, " ")
		r, err := http.NewRequestWithContext(s.ctx, verb, "http://"+s.HTTPAddress()+"/v1/topics/mail/"+path,
			strings.NewReader(map[string]string{"POST": `{"id": "any"}`}[verb]))
		if err != nil {
			t.Fatal(err)
		}
		r.Header.Set("Authorization", "Bearer "+s.secrets["support"])
		r.Close = true
		response, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		_ = response.Body.Close()
		if response.StatusCode != want {
			t.Errorf("%s: %s, want %d", request, response.Status, want)
		}
	}
	if after := state(); after != before {
		t.Errorf("the topic has changed from\n%s\nto\n%s", before, after)
	}
}

func TestInspectHidesThePathOfAPushURL(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"support": {"inspect:mail"}, "worker": {"subscribe:mail"}})
	s.mustCall(t, "root", "almanac.v1.Groups/Create", withFields(ofGroup, `"policy": {"paused": true}`))
	const url = "https://127.0.0.1:1/hooks/secret?token=secret"
	_, err := events.Groups{Gateway: memberOf(s.Node).events}.Alter(s.ctx, "mail", "g", func(g *catalogue.Group) error {
		g.Push.URL = url
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	for user, want := range map[string]string{"support": "https://127.0.0.1:1/...", "worker": url} {
		for method, request := range map[string]string{"List": ofTopic, "Describe": ofGroup} {
			if got := s.mustCall(t, user, "almanac.v1.Groups/"+method, request); !strings.Contains(got, `"`+want+`"`) {
				t.Errorf("%s gets from %s: %s", user, method, got)
			}
		}
	}
}

func TestWhoAmIChecksTheCallersPermissions(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": {"subscribe:mail", "read:hr/a*"}})
	access := almanacv1.NewAccessClient(s.conn)
	restricted, err := access.CreateToken(s.as("root"), &almanacv1.CreateTokenRequest{
		Token: &almanacv1.Token{Name: "looks", User: "ann", Grants: []string{"inspect:*", "write:hr/*"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	s.secrets["restricted"] = restricted.Secret
	checks := &almanacv1.WhoAmIRequest{Checks: []string{"inspect:mail", "subscribe:mail", "inspect:*", "read:hr/ab"}}
	for user, want := range map[string]string{
		"ann":        "token ann [true true false true] [read subscribe inspect]",
		"restricted": "token looks [true false false false] [inspect]",
		"root":       "token root [true true true true] [read write publish subscribe manage view admin inspect]",
	} {
		r, err := access.WhoAmI(s.as(user), checks)
		if got := fmt.Sprint(r.GetCredential(), " ", r.GetAllowed(), r.GetActions()); got != want {
			t.Errorf("%s: got %s, %v; want %s", user, got, err, want)
		}
	}
	_, err = access.WhoAmI(s.as("ann"), &almanacv1.WhoAmIRequest{Checks: []string{"inspect"}})
	wantCode(t, "a malformed check", err, codes.InvalidArgument)

	s.mustCall(t, "root", "almanac.v1.Access/Set", `{"on": false}`)
	s.secrets["stranger"] = "unknown"
	r, err := access.WhoAmI(s.as("stranger"), checks)
	if err != nil || slices.Contains(r.Allowed, false) {
		t.Errorf("without access control, an unknown token gets %v, %v", r, err)
	}
}
