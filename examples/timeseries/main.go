// Timeseries stores samples under keys that sort by time, and replaces them with hourly averages.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"strconv"
	"time"

	"github.com/almanacdb/almanac/client"
)

func main() {
	endpoint := flag.String("endpoint", "127.0.0.1:7400", "client address of a node")
	flag.Parse()
	ctx := context.Background()
	c, err := client.Open(ctx, client.Options{Endpoints: []string{*endpoint}})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(run(ctx, c))
}

func run(ctx context.Context, c *client.Client) error {
	sub, err := subscribe(ctx, c)
	if err != nil {
		return err
	}
	err = errors.Join(record(ctx, c, time.Now(), 20), record(ctx, c, time.Now().Add(time.Millisecond), 23))
	fmt.Println("Two samples are stored. Try: almanac dev advance 1h")
	for err == nil {
		var average float64
		average, err = rollUp(ctx, c, sub)
		fmt.Println("the hour's average is", average)
	}
	return err
}

func subscribe(ctx context.Context, c *client.Client) (*client.Subscription, error) {
	if _, err := c.Events.CreateTopic(ctx, "rollups", client.TopicOptions{IfNotExists: true}); err != nil {
		return nil, err
	}
	hourly := client.ScheduleDefinition{Every: time.Hour, CatchUpAll: true}
	if _, err := c.Schedules.Put(ctx, "rollups", "hourly", hourly); err != nil {
		return nil, err
	}
	return c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "rollups", Group: "averages"})
}

func key(series string, at time.Time) []byte {
	return fmt.Appendf(nil, "%s/%s", series, at.UTC().Format("2006-01-02T15:04:05.000"))
}

func record(ctx context.Context, c *client.Client, at time.Time, value float64) error {
	_, err := c.KV.Put(ctx, key("samples", at), fmt.Append(nil, value))
	return err
}

// rollUp waits for the end of an hour, and replaces its samples with their average. An hour without
// samples has the average 0, which is not stored.
func rollUp(ctx context.Context, c *client.Client, sub *client.Subscription) (average float64, _ error) {
	e, err := sub.Next(ctx)
	if err != nil {
		return 0, err
	}
	end := time.UnixMilli(e.Position.DueMS)
	start := end.Add(-time.Hour)
	hour := client.Between(key("samples", start), key("samples", end))
	_, err = c.Update(ctx, func(tx *client.Tx) error {
		sum, n := 0.0, 0.0
		for sample, err := range tx.Scan(ctx, hour, client.ScanOptions{}) {
			value, invalid := strconv.ParseFloat(string(sample.Value), 64)
			if err != nil || invalid != nil {
				return errors.Join(err, invalid)
			}
			sum, n = sum+value, n+1
		}
		if average = sum / max(n, 1); n == 0 {
			return tx.Ack(sub, e)
		}
		return errors.Join(tx.Put(key("hours", start), fmt.Append(nil, average)), tx.Delete(ctx, hour), tx.Ack(sub, e))
	})
	return average, err
}
