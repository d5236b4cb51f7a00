package clienttest

import (
	"context"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// topic is the fake server's model of a topic, including its events and groups.
type topic struct {
	info    *almanacv1.Topic // copy-on-write, because responses share it
	events  []*event         // sorted by position
	ids     map[messageID]*event
	open    []*event // events whose guards (conditions on keys) have not been evaluated yet
	next    uint64   // sequence number of the next event
	groups  map[string]*group
	changed chan struct{} // closed and replaced when there may be an event to deliver

	passedEvents, passedBytes bucket
}

func (t *topic) wake() {
	close(t.changed)
	t.changed = make(chan struct{})
}

func invalid(cause string) error {
	return StatusError(codes.InvalidArgument, "invalid_argument", cause)
}

func notFound(cause string) error { return StatusError(codes.NotFound, "not_found", cause) }

// checkName rejects the topic and group names that a cluster would reject.
func checkName(name string) error {
	strange := func(r rune) bool { return r == '/' || !unicode.IsPrint(r) }
	if name == "" || len(name) > 255 || !utf8.ValidString(name) || strings.ContainsFunc(name, strange) {
		return invalid("a name must be 1 to 255 bytes of printable characters without slashes")
	}
	return nil
}

// with returns a copy of the topic t, updated with every field that is set in the request.
func with(t *almanacv1.Topic, request proto.Message) (*almanacv1.Topic, error) {
	t = proto.CloneOf(t)
	to := t.ProtoReflect()
	request.ProtoReflect().Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if same := to.Descriptor().Fields().ByName(f.Name()); same != nil {
			to.Set(same, v)
		}
		return true
	})
	const year = 365 * 24 * time.Hour
	switch {
	case min(t.MaxHorizonMs, t.RetentionMs, t.DedupWindowMs) < 0 || t.DedupWindowMs > year.Milliseconds():
		return nil, invalid("durations must not be negative, and the dedup window must not exceed 365 days")
	case t.Protocol != "raft" && t.Protocol != "chain":
		return nil, invalid("unknown protocol " + t.Protocol)
	case t.RetentionHard && t.RetentionMs == 0 && t.RetentionBytes == 0:
		return nil, invalid("retention_hard requires retention_ms or retention_bytes")
	}
	return t, nil
}

// CreateTopic implements Events.
func (s *Server) CreateTopic(
	_ context.Context, r *almanacv1.CreateTopicRequest,
) (*almanacv1.CreateTopicResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := checkName(r.GetName()); err != nil {
		return nil, err
	}
	if t := s.topics[r.GetName()]; t != nil {
		if r.GetIfNotExists() {
			return &almanacv1.CreateTopicResponse{Topic: t.info}, nil
		}
		return nil, StatusError(codes.AlreadyExists, "already_exists", "topic "+r.GetName()+" already exists")
	}
	week := 7 * 24 * time.Hour
	info, err := with(&almanacv1.Topic{
		TopicId: s.newID(), Partitions: 8, Protocol: "raft", Replicas: 3, DedupWindowMs: week.Milliseconds(),
	}, r)
	if err != nil {
		return nil, err
	}
	s.topics[r.GetName()] = &topic{
		info: info, ids: map[messageID]*event{}, groups: map[string]*group{}, changed: make(chan struct{}),
	}
	return &almanacv1.CreateTopicResponse{Topic: info, Created: true}, nil
}

// newID returns a new ID for a topic or a group. The caller must hold s.mu.
func (s *Server) newID() uint64 {
	s.lastID++
	return s.lastID
}

// ListTopics implements Events.
func (s *Server) ListTopics(context.Context, *almanacv1.ListTopicsRequest) (*almanacv1.ListTopicsResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := &almanacv1.ListTopicsResponse{}
	for _, t := range s.topics {
		out.Topics = append(out.Topics, t.info)
	}
	slices.SortFunc(out.Topics, func(a, b *almanacv1.Topic) int { return strings.Compare(a.Name, b.Name) })
	return out, nil
}

// topic looks up a topic by name. The caller must hold s.mu.
func (s *Server) topic(name string) (*topic, error) {
	s.evaluateGuards()
	if t := s.topics[name]; t != nil {
		return t, nil
	}
	if err := checkName(name); err != nil {
		return nil, err
	}
	return nil, notFound("there is no topic " + name)
}

// DescribeTopic implements Events.
func (s *Server) DescribeTopic(
	_ context.Context, r *almanacv1.DescribeTopicRequest,
) (*almanacv1.DescribeTopicResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(r.GetName())
	if err != nil {
		return nil, err
	}
	return &almanacv1.DescribeTopicResponse{Topic: t.info}, nil
}

// AlterTopic implements Events.
func (s *Server) AlterTopic(_ context.Context, r *almanacv1.AlterTopicRequest) (*almanacv1.AlterTopicResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(r.GetName())
	if err != nil {
		return nil, err
	}
	info, err := with(t.info, r)
	if err != nil {
		return nil, err
	}
	t.info = info
	return &almanacv1.AlterTopicResponse{Topic: info}, nil
}

// DeleteTopic implements Events.
func (s *Server) DeleteTopic(
	_ context.Context, r *almanacv1.DeleteTopicRequest,
) (*almanacv1.DeleteTopicResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(r.GetName())
	if err != nil {
		return nil, err
	}
	if t.info.GetProtected() {
		return nil, invalid("cannot delete the topic: it is protected")
	}
	for _, g := range t.groups {
		g.deleted = true
	}
	t.wake()
	delete(s.topics, r.GetName())
	return &almanacv1.DeleteTopicResponse{}, nil
}
