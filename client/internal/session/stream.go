package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"runtime"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// runWatched runs one stream until it ends, or its node is silent. It returns nil if the server
// ended the stream without an error.
func (s *Session) runWatched(ctx context.Context, node *transport.Server) *rpcerr.Error {
	ctx, cancel := context.WithCancel(ctx)
	via, open := s.restart(ctx, node)
	ended := make(chan *rpcerr.Error)
	go func() {
		e := s.runStream(ctx, via, open)
		cancel()
		ended <- e
	}()
	// The patience grows, so that a slow cluster is reached in the end.
	silent := s.watch(ctx, time.Duration(s.silentOpenings)*membertime.Ping)
	cancel()
	e := <-ended

	s.mu.Lock()
	defer s.mu.Unlock()
	s.handler.Disconnected()
	inOtherLane := via != node && !s.heartbeat.ownConnection
	if inOtherLane && (silent || (e != nil && retry.ShouldFailOver(e))) {
		s.pool.Reconnect(via) // A load balancer may then choose another node.
	}
	if s.heartbeat.opened {
		s.silentOpenings = 0
	} else if silent {
		s.silentOpenings++
	}
	if silent {
		return rpcerr.SilentNode()
	}
	return e
}

func (s *Session) runStream(
	ctx context.Context, node *transport.Server, open *almanacv1.SubscribeRequest,
) *rpcerr.Error {
	var sender sync.WaitGroup
	defer sender.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := almanacv1.NewEventsClient(node.Conn).Subscribe(ctx)
	if err != nil {
		return rpcerr.MarkNotSent(rpcerr.FromStatus(err))
	}
	s.mu.Lock()
	s.heartbeat.received = node.MeterOf(stream)
	s.mu.Unlock()
	if err := stream.Send(open); err != nil && !errors.Is(err, io.EOF) {
		return rpcerr.FromStatus(err)
	}
	first, err := stream.Recv()
	if err != nil {
		return rpcerr.FromStatus(err)
	}
	if wire.ViaProxy(stream) {
		node.Proxied.Store(true)
	}
	opened := first.GetOpened()
	if opened == nil {
		return &rpcerr.Error{
			Reason: rpcerr.ReasonInternal, Message: "the server did not confirm that the subscription joined the group",
		}
	}
	if !opened.GetKeepsUntilDeadline() {
		// A node of 0.5.0 assumes a low level until its first heartbeat. Its deliveries would then
		// lack the IDs that extensions and steps need.
		return &rpcerr.Error{
			Reason:  rpcerr.ReasonUnavailable,
			Message: "the node does not know the cluster's feature level yet",
			Remedy:  "check `almanac cluster status`, and retry",
		}
	}
	s.mu.Lock()
	s.groupID = cmp.Or(s.groupID, opened.GetGroupId())
	// If the group ID has changed, the group was deleted and recreated. The new group must not
	// receive the old group's acks.
	if opened.GetGroupId() != s.groupID {
		s.mu.Unlock()
		return &rpcerr.Error{
			Reason:  rpcerr.ReasonNotFound,
			Message: fmt.Sprintf("group %q was deleted", s.open.Group),
			Remedy:  "subscribe again to join the new group that now has the same name",
		}
	}
	s.streamErr = nil
	s.heartbeat.sentAt = time.Now()
	s.countSent(open)
	s.adopt(opened)
	s.mu.Unlock()
	if !s.joinedBefore() {
		close(s.opened)
	}

	sender.Go(func() { s.send(ctx, stream) })
	s.Wake()
	return s.receive(ctx, stream)
}

// adopt takes over the settings that the server has reported. The caller must hold s.mu.
func (s *Session) adopt(opened *almanacv1.SubscribeOpened) {
	s.heartbeat.opened, s.heartbeat.responded = true, true
	s.heartbeat.pingDue = true // A node notices a client's silence only after its first ping.
	s.handler.Opened(opened)
}

// restart resets the subscription's state for a new stream, and returns its connection and its
// first message.
func (s *Session) restart(
	ctx context.Context, node *transport.Server,
) (*transport.Server, *almanacv1.SubscribeRequest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.joinedBefore() { // a node checks the policy only for a member's first stream
		s.memberID, s.streams = rand.Uint64()|1, 0
	}
	// After a silent opening, the connections may be at fault, as when a NAT has lost its state.
	// New ones may fail too, so the streams alternate between both kinds.
	needsNewConnection := s.silentOpenings > 0 && !s.heartbeat.ownConnection
	if node.Proxied.Load() || needsNewConnection {
		s.heartbeat = heartbeat{via: s.pool.OwnConnection(ctx, node), ownConnection: true}
	} else {
		s.heartbeat = heartbeat{via: s.pool.InLane(s.lane, node)}
	}
	s.node = node
	open := proto.CloneOf(s.open)
	open.MemberId = s.memberID
	open.Reconnects = s.streams
	open.Held = s.handler.Connecting()
	s.streams++
	return s.heartbeat.via, &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}}
}

type subscribeStream = almanacv1.Events_SubscribeClient

// reportInterval is how often an otherwise idle client reports its progress to the server. A report
// says how many deliveries the application has started to process.
const reportInterval = time.Second

// send sends acks and flow-control credits until the stream ends. After the application closes the
// subscription, send finishes sending and then half-closes the stream.
func (s *Session) send(ctx context.Context, stream subscribeStream) {
	ticker := time.NewTicker(reportInterval)
	defer ticker.Stop()
	for {
		ticked := false
		select {
		case <-s.wake:
		case <-ticker.C:
			ticked = true
		case <-ctx.Done():
			return
		}
		runtime.Gosched() // yield, so that other goroutines can add their acks to this batch
		requests, last := s.outgoing(ctx, ticked)
		for _, request := range requests {
			if stream.Send(request) != nil {
				return // the goroutine that runs Session.receive reports the stream's error
			}
		}
		if last {
			_ = stream.CloseSend() // CloseSend never returns an error
			return
		}
	}
}

// outgoing returns the messages to send now, and whether they are the stream's final messages.
//
// The caller sets `report` once per reportInterval. The messages then tell the server how many
// deliveries the application has started to process.
func (s *Session) outgoing(ctx context.Context, report bool) (requests []*almanacv1.SubscribeRequest, last bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ctx.Err() != nil { // the work belongs to the next stream
		s.Wake()
		return nil, false
	}
	requests = append(s.handler.Outgoing(report), s.outgoingPing()...)
	s.countSent(requests...)
	// The pings must continue until all answers are confirmed, however slow the commits are.
	return requests, s.handler.Finished(false)
}

// receive handles deliveries and ack results until the stream ends. It returns nil if the server
// ended the stream without an error. It never blocks on the application.
func (s *Session) receive(ctx context.Context, stream subscribeStream) *rpcerr.Error {
	for {
		response, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return rpcerr.FromStatus(err)
		}
		if e := s.handleResponse(ctx, response); e != nil {
			return e
		}
	}
}

// handleResponse handles one message, unless ctx shows that the subscription has left its stream.
func (s *Session) handleResponse(ctx context.Context, response *almanacv1.SubscribeResponse) *rpcerr.Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ctx.Err() != nil {
		return nil
	}
	if !s.heartbeat.mayBeCut() { // DialOptions may hide the connection's bytes.
		s.heartbeat.responded = true
	}
	switch r := response.GetResponse().(type) {
	case *almanacv1.SubscribeResponse_Opened:
		s.adopt(r.Opened)
	case *almanacv1.SubscribeResponse_Pong:
		s.heartbeat.notePong(r.Pong.GetToken(), time.Now())
	default:
		return s.handler.Received(response)
	}
	return nil
}
