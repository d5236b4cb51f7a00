package main

import (
	"context"
	"fmt"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/golden/testdata/shop"
)

const version = "old"

// serve runs a worker whose tasks sleep, wait for signals and run children.
func serve(ctx context.Context, c *client.Client) error {
	return c.Serve(ctx, client.ServeOptions{Concurrency: 10},
		shop.Pack.Handler(pack), shop.Order.Handler(order), shop.Rent.Handler(shop.Worker{Version: version}.Rent))
}

func pack(ctx context.Context, item string) (string, error) {
	picked, err := client.Step(ctx, "pick", func(context.Context) (string, error) { return version, nil })
	if err != nil {
		return "", err
	}
	switch item {
	case "slow":
		err = client.Sleep(ctx, "nap", shop.Nap)
	case "costly":
		item, _, err = client.WaitFor[string](ctx, "approval", 0)
	}
	return fmt.Sprintf("%s:%s-%s", item, picked, version), err
}

func order(ctx context.Context, items []string) (string, error) {
	charged, err := client.TxStep(ctx, "charge", func(_ context.Context, tx *client.Tx) (string, error) {
		return version, tx.Put([]byte("charged"), nil)
	})
	if err != nil {
		return "", err
	}
	children, err := shop.Pack.RunAll(ctx, "items", items)
	if err != nil {
		return "", err
	}
	result := fmt.Sprintf("order:%s-%s", charged, version)
	for _, child := range children {
		if child.Err != nil {
			return "", client.GiveUp(child.Err)
		}
		result += " " + child.Value
	}
	if len(items) == 1 {
		err = client.Sleep(ctx, "nap", shop.Nap)
	}
	return result, err
}
