package main

import (
	"context"
	"fmt"

	"github.com/almanacdb/almanac/internal/harness/demoshop"
)

// runWorkflows starts the shop's worker, and reports how its sample orders end.
func (d *demo) runWorkflows(ctx context.Context) error {
	d.title("Run order workflows: each step is stored, so a workflow survives crashes and can wait for days")
	// The worker outlasts the tour, so that the user can signal or cancel the waiting order.
	working, stop := context.WithCancel(context.WithoutCancel(ctx))
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := demoshop.Serve(working, d.client); err != nil && working.Err() == nil {
			fmt.Fprintln(d.Err, "the demo's worker has stopped:", err)
		}
	}()
	d.stopWorker = func() {
		stop()
		<-stopped
	}
	return demoshop.PlaceOrders(ctx, d.client, func(id, outcome string) { d.printf("   %s: %s", id, outcome) })
}

// queueURL returns the page of the shop's queue on the newest node, which the tour leaves running.
func (d *demo) queueURL() string {
	scheme := "http"
	if d.secure {
		scheme = "https"
	}
	node := d.cluster.Nodes[len(d.cluster.Nodes)-1]
	return fmt.Sprintf("%s://%s/ui/queue?name=%s", scheme, node.HTTP, demoshop.Queue.Name())
}
