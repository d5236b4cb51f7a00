// Command backupcost measures what a backup every five minutes costs, on one node with one queue.
// It runs on Linux.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

var (
	binary   = flag.String("binary", "", "path of the almanac binary")
	sizes    = flag.String("sizes", "200,2048", "sizes of the queue in MiB, separated by commas")
	jobs     = flag.Int("jobs", 600, "jobs that run in five minutes")
	rounds   = flag.Int("rounds", 2, "incremental backups at each size")
	throttle = flag.Bool("throttle", false, "throttle the incremental backups, as backup run does by default")
)

func main() {
	flag.Parse()
	if *binary == "" || *jobs < 1 || *rounds < 1 || flag.NArg() > 0 {
		log.Fatal("-binary is required, -jobs and -rounds must be at least 1, and there are no arguments")
	}
	var sizesMiB []int
	for text := range strings.SplitSeq(*sizes, ",") {
		size, err := strconv.Atoi(text)
		if err != nil || size < 1 {
			log.Fatalf("-sizes must list positive numbers, not %q", text)
		}
		sizesMiB = append(sizesMiB, size)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	fmt.Println("| data | backup | duration | node CPU | command CPU | uploaded | new files | stored in all |")
	fmt.Println("|--:|---|--:|--:|--:|--:|--:|--:|")
	for _, size := range sizesMiB {
		if err := run(ctx, size); err != nil {
			log.Fatal(err)
		}
	}
}

// bench is a running node and its backup location.
type bench struct {
	node     *localcluster.Node
	client   *client.Client
	location string
	stored   storage // the size of the location after the last backup
}

func run(ctx context.Context, sizeMiB int) error {
	dir, err := os.MkdirTemp("", "almanac-backupcost")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	cluster, err := localcluster.New(localcluster.Options{Binary: *binary, Dir: dir, Nodes: 1, Memory: "2GiB"})
	if err != nil {
		return err
	}
	defer cluster.KillAll()
	if err := cluster.StartAll(); err != nil {
		return err
	}
	c, err := cluster.Form(ctx, client.Open)
	if err != nil {
		return err
	}
	defer c.Close()

	b := &bench{node: cluster.Nodes[0], client: c, location: filepath.Join(dir, "backups")}
	if err := b.load(ctx, sizeMiB); err != nil {
		return err
	}
	if err := b.measure(ctx, "first", false); err != nil {
		return err
	}
	for range *rounds {
		if err := b.runJobs(ctx, *jobs); err != nil {
			return err
		}
		if err := b.measure(ctx, fmt.Sprintf("after %d jobs", *jobs), *throttle); err != nil {
			return err
		}
	}
	return nil
}
