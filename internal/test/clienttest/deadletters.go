package clienttest

import (
	"context"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// deadLettersServer is the DeadLetters service.
type deadLettersServer struct {
	almanacv1.UnimplementedDeadLettersServer
	s *Server
}

// selected returns the consumer group that request r names, and the dead letters that r selects.
// The caller must hold x.s.mu.
func (x deadLettersServer) selected(r *almanacv1.DeadLetterSelection) (*group, []*almanacv1.DeadLetter, error) {
	g, err := x.s.group(r.GetTopic(), r.GetGroup())
	switch {
	case err != nil:
		return nil, nil, err
	case r.GetPartition() >= g.t.info.GetPartitions():
		return nil, nil, invalid("the topic has no such partition")
	case r != nil && r.Number != nil && r.Partition == nil:
		return nil, nil, invalid("a dead letter number requires a partition")
	}
	return g, slices.DeleteFunc(slices.Clone(g.letters), func(l *almanacv1.DeadLetter) bool {
		return r.Partition != nil && l.GetPartition() != r.GetPartition() ||
			r.Number != nil && l.GetNumber() != r.GetNumber() ||
			r.GetBeforeMs() != 0 && l.GetDiedMs() >= r.GetBeforeMs() || r.Error != nil && l.GetError() != r.GetError()
	}), nil
}

// List implements DeadLetters. It sends one dead letter per response.
func (x deadLettersServer) List(r *almanacv1.DeadLettersListRequest, stream almanacv1.DeadLetters_ListServer) error {
	x.s.mu.Lock()
	_, letters, err := x.selected(r.GetSelect())
	x.s.mu.Unlock()
	if n := int(r.GetLimit()); n > 0 && n < len(letters) {
		letters = letters[:n]
	}
	for _, l := range letters {
		if err := stream.Send(&almanacv1.DeadLettersListResponse{Letters: []*almanacv1.DeadLetter{l}}); err != nil {
			return err
		}
	}
	return err
}

// Get implements DeadLetters.
func (x deadLettersServer) Get(
	_ context.Context, r *almanacv1.DeadLettersGetRequest,
) (*almanacv1.DeadLettersGetResponse, error) {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	_, letters, err := x.selected(r.GetSelect())
	switch {
	case err != nil:
		return nil, err
	case r.GetSelect().Number == nil:
		return nil, invalid("a dead letter number is required")
	case len(letters) == 0:
		return nil, notFound("there is no such dead letter")
	}
	return &almanacv1.DeadLettersGetResponse{Letter: letters[0]}, nil
}
