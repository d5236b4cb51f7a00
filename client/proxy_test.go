package client

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

func TestWorkerOutlastsAnyStatusOfAProxy(t *testing.T) {
	node := grpc.NewServer()
	almanacv1.RegisterEventsServer(node, &slowEvents{})
	almanacv1.RegisterClusterServer(node, clienttest.Cluster{})
	statuses := []int{http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound}
	var failures atomic.Int64 // number of the next requests that the proxy rejects
	proxy := &http.Server{Protocols: new(http.Protocols)}
	proxy.Protocols.SetUnencryptedHTTP2(true)
	proxy.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Server", "proxy")
		if strings.Contains(r.URL.Path, ".Events/") && failures.Load() > 0 {
			w.WriteHeader(statuses[failures.Add(-1)])
			return
		}
		node.ServeHTTP(w, r)
	})
	connections := make(chan net.Conn, 100)
	proxy.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		connections <- c
		return ctx
	}
	port := must[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
	go func() { _ = proxy.Serve(port) }()
	defer proxy.Close()
	ctx := within(t, time.Minute)
	c := must[*Client](t)(Open(ctx, Options{Endpoints: []string{port.Addr().String()}}))
	defer c.Close()
	s := must[*Subscription](t)(c.Events.Subscribe(ctx, SubscribeOptions{Topic: "t", Group: "g"}))

	failures.Store(int64(len(statuses)))
	_ = (<-connections).Close()
	must[*Event](t)(s.Next(ctx))

	failures.Store(int64(len(statuses)))
	if err := c.pool.Persist(ctx, 0, sendEmptyUpdate); err != nil {
		t.Error(err)
	}
}

func TestWaitAtAWrongEndpointFailsAtOnce(t *testing.T) {
	web := httptest.NewUnstartedServer(http.NotFoundHandler())
	web.Config.Protocols = new(http.Protocols)
	web.Config.Protocols.SetUnencryptedHTTP2(true)
	web.Start()
	defer web.Close()
	ctx := within(t, 20*time.Second)
	c := must[*Client](t)(Open(ctx, Options{Endpoints: []string{web.Listener.Addr().String()}}))
	defer c.Close()
	err := c.pool.Persist(ctx, 0, sendEmptyUpdate)
	if err == nil || !strings.Contains(err.Error(), "404") || ctx.Err() != nil {
		t.Errorf("got %v", err)
	}
}

func sendEmptyUpdate(ctx context.Context, s *transport.Server) *Error {
	request := &almanacv1.UpdateDeliveriesRequest{Updates: []*almanacv1.DeliveryUpdate{{}}}
	response := new(almanacv1.UpdateDeliveriesResponse)
	return s.Unary(ctx, almanacv1.Events_UpdateDeliveries_FullMethodName, request, response)
}
