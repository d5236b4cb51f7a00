package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"path/filepath"
	"strconv"
)

// The measures in this file run other programs, which start their own servers.

func (b *bench) clientsDir() string { return filepath.Join(b.dir, "clients") }

// installClients installs the servers and the drivers that clientMeasure needs.
func (b *bench) installClients(ctx context.Context) error {
	b.logf("installing the clients and their peers")
	_, err := output(ctx, b.root, "env", "ALMANAC_BIN="+b.programs.almanac, "bench/clients/install", b.clientsDir())
	return err
}

// clientMeasure measures the rate of one phase of clients/compare.py, for one of its systems.
func clientMeasure(name, phase string) measure {
	run := func(ctx context.Context, b *bench, _ *cluster) (figures, error) {
		wholeSeconds := fmt.Sprint(math.Ceil(b.duration.Seconds()))
		text, err := output(ctx, b.root, filepath.Join(b.clientsDir(), "compare"),
			"--only", name, "--rate", phase, "--seconds", wholeSeconds)
		if err != nil {
			return nil, err
		}
		rate, err := strconv.ParseFloat(text, 64)
		return figures{"rate": rate}, err
	}
	return measure{system: external, name: name + ", " + phase, run: run}
}

// headlineOverloadCommand is the part of the command saturation that the main results need. It
// prints its figures as JSON.
const headlineOverloadCommand = "headline-overload"

var headlineOverloadLoads = saturationLoads{
	almanac: []keyLoad{oneClientPutsLoad},
	etcd:    []keyLoad{etcdOwnPutsLoad},
	factors: []int{1, maxCallerFactor},
}

// overloadMeasure reports the share of its rate that each series keeps, under the series' variant.
func overloadMeasure() measure {
	run := func(ctx context.Context, b *bench, _ *cluster) (figures, error) {
		var out bytes.Buffer
		if err := b.runInNamespace(ctx, []string{headlineOverloadCommand}, &out); err != nil {
			return nil, err
		}
		var kept figures
		err := json.Unmarshal(out.Bytes(), &kept)
		return kept, err
	}
	return measure{system: external, name: "overload", run: run}
}

func (r *growthResults) overloadFigures() string {
	kept := figures{}
	for _, s := range []*series{oneClientPuts, etcdOwnPuts} {
		points := r.of(s)
		if len(points) == 2 && points[0].rate() > 0 {
			kept[s.variant] = points[1].rate() / points[0].rate()
		}
	}
	text, _ := json.Marshal(kept) // finite numbers cannot fail
	return string(text)
}
