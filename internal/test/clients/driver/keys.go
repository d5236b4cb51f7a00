package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
)

// key returns the key whose name, below the driver's prefix, consists of the parts.
func (d *driver) key(parts ...any) []byte { return fmt.Append([]byte(d.Name+"/"), parts...) }

func add(ctx context.Context, tx *client.Tx, key []byte, amount int) error {
	kv, err := tx.Get(ctx, key)
	if err != nil {
		return err
	}
	old := 0
	if kv != nil {
		old, err = strconv.Atoi(string(kv.Value))
	}
	return errors.Join(err, tx.Put(key, fmt.Append(nil, old+amount)))
}

func (d *driver) writes(ctx context.Context) error {
	var callers errgroup.Group
	callers.SetLimit(8)
	for i := range 40 {
		callers.Go(func() error { return d.write(ctx, i) })
	}
	return callers.Wait()
}

func (d *driver) write(ctx context.Context, i int) error {
	value := []byte("x")
	if _, err := d.c.KV.Put(ctx, d.key("put/", i), value); err != nil {
		return err
	}
	if _, err := d.c.KV.PutIfAbsent(ctx, d.key("absent/", i), value); err != nil {
		return err
	}
	if _, err := d.c.KV.Put(ctx, d.key("gone/", i), value); err != nil {
		return err
	}
	result, err := d.c.KV.Delete(ctx, client.Key(d.key("gone/", i)))
	if err != nil {
		return err
	}
	if result.Deleted != 1 {
		return fmt.Errorf("the delete did not find key %d", i)
	}
	if _, err := d.c.Events.Publish(ctx, d.Name, client.NewEvent{Payload: fmt.Append(nil, i)}); err != nil {
		return err
	}
	_, err = d.c.Update(ctx, func(tx *client.Tx) error {
		if _, err := tx.Get(ctx, []byte("settings")); err != nil {
			return err
		}
		if err := add(ctx, tx, d.key("counter"), 1); err != nil {
			return err
		}
		return tx.Publish(d.Name, client.NewEvent{Payload: []byte("tx")})
	})
	return err
}

func (d *driver) transfers(ctx context.Context) error {
	callers, ctx := errgroup.WithContext(ctx)
	for caller := range 4 {
		callers.Go(func() error {
			for ctx.Err() == nil {
				if err := d.transfer(context.WithoutCancel(ctx), caller); err != nil {
					return err
				}
				fmt.Println("committed")
			}
			return nil
		})
	}
	return callers.Wait()
}

func (d *driver) transfer(ctx context.Context, caller int) error {
	accounts := rand.Perm(10)
	_, err := d.c.Update(ctx, func(tx *client.Tx) error {
		if err := add(ctx, tx, d.key(accounts[0]), -1); err != nil {
			return err
		}
		if err := add(ctx, tx, d.key(accounts[1]), 1); err != nil {
			return err
		}
		return add(ctx, tx, d.key("count/", caller), 1)
	})
	return err
}

func (d *driver) mirror(ctx context.Context) error {
	span := client.Prefix(d.key("in/"))
	revision, err := d.c.Revision(ctx)
	if err != nil {
		return err
	}
	for kv, err := range d.c.KV.Scan(ctx, span, client.ScanOptions{Revision: revision}) {
		if err != nil {
			return err
		}
		if err := d.copyOut(ctx, client.KeyChange{KeyValue: kv}); err != nil {
			return err
		}
	}
	fmt.Println("watching")
	for change, err := range d.c.KV.Watch(ctx, span, client.WatchOptions{FromRevision: revision + 1}) {
		if ctx.Err() != nil {
			break
		}
		if err != nil {
			return err
		}
		if err := d.copyOut(context.WithoutCancel(ctx), change); err != nil {
			return err
		}
	}
	return nil
}

func (d *driver) copyOut(ctx context.Context, change client.KeyChange) (err error) {
	target := append(d.key("out/"), change.Key[len(d.key("in/")):]...)
	if change.Deleted {
		_, err = d.c.KV.Delete(ctx, client.Key(target))
	} else {
		_, err = d.c.KV.Put(ctx, target, fmt.Appendf(nil, "%d:%s", change.ModRevision, change.Value))
	}
	return err
}
