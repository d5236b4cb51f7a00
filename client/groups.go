package client

import (
	"cmp"
	"context"
	"iter"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Groups makes, changes and describes consumer groups, in the messages of the API.
type Groups struct{ c *Client }

// Create makes a group.
func (g *Groups) Create(ctx context.Context, r *almanacv1.GroupsCreateRequest) (*almanacv1.Group, error) {
	response := new(almanacv1.GroupsCreateResponse)
	if err := g.c.unary(ctx, nonIdempotent, almanacv1.Groups_Create_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response.GetGroup(), nil
}

// Alter changes the policy of a group.
func (g *Groups) Alter(ctx context.Context, r *almanacv1.GroupsAlterRequest) (*almanacv1.Group, error) {
	response := new(almanacv1.GroupsAlterResponse)
	if err := g.c.unary(ctx, nonIdempotent, almanacv1.Groups_Alter_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response.GetGroup(), nil
}

// List returns the groups of a topic, by name.
func (g *Groups) List(ctx context.Context, topic string) ([]*almanacv1.Group, error) {
	response := new(almanacv1.GroupsListResponse)
	if err := g.c.unary(ctx, idempotent, almanacv1.Groups_List_FullMethodName,
		&almanacv1.GroupsListRequest{Topic: topic}, response); err != nil {
		return nil, err
	}
	return response.GetGroups(), nil
}

// Describe says how far a group is in each partition.
func (g *Groups) Describe(ctx context.Context, topic, group string) (*almanacv1.GroupsDescribeResponse, error) {
	response := new(almanacv1.GroupsDescribeResponse)
	request := &almanacv1.GroupsDescribeRequest{Topic: topic, Group: group}
	if err := g.c.unary(ctx, idempotent, almanacv1.Groups_Describe_FullMethodName, request, response); err != nil {
		return nil, err
	}
	return response, nil
}

// LastHour says what a group did in the last hour, minute by minute; without a group, what all
// groups of the topic did.
func (g *Groups) LastHour(ctx context.Context, topic, group string) ([]*almanacv1.GroupMinute, error) {
	response := new(almanacv1.GroupsLastHourResponse)
	request := &almanacv1.GroupsLastHourRequest{Topic: topic, Group: group}
	if err := g.c.unary(ctx, idempotent, almanacv1.Groups_LastHour_FullMethodName, request, response); err != nil {
		return nil, err
	}
	return response.GetMinutes(), nil
}

// Reset has a group begin anew from another place, and says what that does in each partition.
func (g *Groups) Reset(ctx context.Context, r *almanacv1.GroupsResetRequest) ([]*almanacv1.GroupReset, error) {
	response := new(almanacv1.GroupsResetResponse)
	if err := g.c.unary(ctx, nonIdempotent, almanacv1.Groups_Reset_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response.GetPartitions(), nil
}

// Delete deletes a group with its dead letters.
func (g *Groups) Delete(ctx context.Context, topic, group string) error {
	request := &almanacv1.GroupsDeleteRequest{Topic: topic, Group: group}
	return g.c.unary(ctx, nonIdempotent, almanacv1.Groups_Delete_FullMethodName, request, new(almanacv1.GroupsDeleteResponse))
}

// DeadLetters shows the events that a group gave up, and has the group try them again.
type DeadLetters struct{ c *Client }

// List returns the selected dead letters by partition and number; at most limit, if that is above
// 0. If a node fails, the list goes on at another one. If it ends early, its last pair has the
// error.
func (d *DeadLetters) List(
	ctx context.Context, s *almanacv1.DeadLetterSelection, limit int,
) iter.Seq2[*almanacv1.DeadLetter, error] {
	return func(yield func(*almanacv1.DeadLetter, error) bool) {
		r := &almanacv1.DeadLettersListRequest{Select: s, Limit: uint32(max(limit, 0))}
		if e := checkText(r); e != nil {
			yield(nil, e)
			return
		}
		var last *almanacv1.DeadLetter
		n := 0
		take := func(piece *almanacv1.DeadLettersListResponse) bool {
			for _, l := range piece.GetLetters() {
				if last != nil && cmp.Or(cmp.Compare(l.GetPartition(), last.GetPartition()),
					cmp.Compare(l.GetNumber(), last.GetNumber())) <= 0 {
					continue // an earlier attempt got it
				}
				if last, n = l, n+1; !yield(l, nil) || n == limit {
					return false
				}
			}
			return true
		}
		failed := d.c.resume(ctx, idempotent, func(s *server) (bool, *Error) {
			before := n
			_, e := streamed(ctx, almanacv1.NewDeadLettersClient(s.conn).List, r, take)
			return n > before, e
		})
		if failed != nil {
			yield(nil, failed)
		}
	}
}

// Get returns the dead letter with a number in a partition.
func (d *DeadLetters) Get(ctx context.Context, s *almanacv1.DeadLetterSelection) (*almanacv1.DeadLetter, error) {
	response := new(almanacv1.DeadLettersGetResponse)
	if err := d.c.unary(ctx, idempotent, almanacv1.DeadLetters_Get_FullMethodName,
		&almanacv1.DeadLettersGetRequest{Select: s}, response); err != nil {
		return nil, err
	}
	return response.GetLetter(), nil
}

// Redrive has the group get events again, at most rate in a second if that is above 0. It waits
// while the group has too many events to try again. It calls progress with the number so far. After
// an error it may be called again: it goes on with what is left.
func (d *DeadLetters) Redrive(
	ctx context.Context, s *almanacv1.DeadLetterSelection, rate int, progress func(done uint64),
) error {
	r := &almanacv1.DeadLettersRedriveRequest{Select: s, Rate: uint32(max(rate, 0))}
	return d.c.resumeWithProgress(ctx, progress, func(s *server, report func(uint64)) *Error {
		_, e := streamed(ctx, almanacv1.NewDeadLettersClient(s.conn).Redrive, r,
			func(piece *almanacv1.DeadLettersRedriveResponse) bool {
				report(piece.GetDone())
				return true
			})
		return e
	})
}

// Purge forgets dead letters. It calls progress with the number so far.
func (d *DeadLetters) Purge(ctx context.Context, s *almanacv1.DeadLetterSelection, progress func(done uint64)) error {
	r := &almanacv1.DeadLettersPurgeRequest{Select: s}
	return d.c.resumeWithProgress(ctx, progress, func(s *server, report func(uint64)) *Error {
		_, e := streamed(ctx, almanacv1.NewDeadLettersClient(s.conn).Purge, r,
			func(piece *almanacv1.DeadLettersPurgeResponse) bool {
				report(piece.GetDone())
				return true
			})
		return e
	})
}
