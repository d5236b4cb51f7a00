package bootstrap

import (
	"context"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/ports"
)

const (
	// maxResolved is the number of addresses that a name may have.
	maxResolved = 1000
	// maxDescribing is the number of those addresses that a node asks at a time.
	maxDescribing = 16
	lookupTimeout = 5 * time.Second
	// lookupInterval is the pause between the lookups of a node that waits for its cluster.
	lookupInterval = time.Second
)

// Lookup is a value of --join that finds peers by DNS.
type Lookup struct {
	Server string // HOST:PORT of the DNS server; empty for the system's resolver
	Name   string
	Port   string
}

// Resolver returns the addresses in the A and AAAA records of a name.
type Resolver func(context.Context, Lookup) ([]netip.Addr, error)

// ParseJoin divides the values of --join into peer addresses and DNS lookups. A lookup has gRPC's
// syntax: dns:NAME:PORT or dns://SERVER:PORT/NAME:PORT.
func ParseJoin(values []string) (peers []string, lookups []Lookup, err error) {
	for _, value := range values {
		scheme, target, _ := strings.Cut(value, ":")
		// In dns:7401, "dns" is the name of a host.
		if _, notPort := strconv.ParseUint(target, 10, 16); !strings.EqualFold(scheme, "dns") || notPort == nil {
			if err := ports.CheckAddress("join", value, true); err != nil {
				return nil, nil, err
			}
			peers = append(peers, value)
			continue
		}
		var l Lookup
		if rest, ok := strings.CutPrefix(target, "//"); ok {
			l.Server, target, _ = strings.Cut(rest, "/")
		}
		if _, _, err := net.SplitHostPort(l.Server); err != nil && l.Server != "" {
			l.Server = net.JoinHostPort(strings.Trim(l.Server, "[]"), "53")
		}
		if ports.CheckAddress("join", target, true) != nil ||
			l.Server != "" && ports.CheckAddress("join", l.Server, true) != nil {
			return nil, nil, fault.New(fault.Invalid, "--join %q must have a DNS name and a peer port", value).
				WithRemedy("write it as dns:NAME:PORT, or as dns://SERVER:PORT/NAME:PORT to ask a specific DNS server")
		}
		l.Name, l.Port, _ = net.SplitHostPort(target)
		lookups = append(lookups, l)
	}
	return peers, lookups, nil
}

// resolveByDNS is the default Resolver.
func resolveByDNS(ctx context.Context, l Lookup) ([]netip.Addr, error) {
	r := net.DefaultResolver
	if l.Server != "" {
		r = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, l.Server)
		}}
	}
	return r.LookupNetIP(ctx, "ip", l.Name)
}

// resolve returns the peer addresses that the lookups find now, in random order.
func (f *Bootstrapper) resolve(ctx context.Context) (addresses []string) {
	for _, l := range f.lookups {
		within, cancel := context.WithTimeout(ctx, lookupTimeout)
		found, err := f.resolver(within, l)
		cancel()
		if dns, ok := err.(*net.DNSError); ok && l.Server != "" {
			dns.Server = l.Server // the resolver names the system's server, which it did not ask
		}
		switch {
		case ctx.Err() != nil:
			return nil
		case len(found) == 0:
			f.warnOnce(l.Name, "the name in --join has no addresses yet; retrying", "name", l.Name, "err", err)
		case len(found) > maxResolved:
			f.warnOnce(l.Name+" size", "the name in --join has too many addresses; using some of them",
				"name", l.Name, "addresses", len(found), "limit", maxResolved)
		}
		rand.Shuffle(len(found), func(i, j int) { found[i], found[j] = found[j], found[i] })
		for _, ip := range found[:min(len(found), maxResolved)] {
			addresses = append(addresses, net.JoinHostPort(ip.Unmap().String(), l.Port))
		}
	}
	return addresses
}

// warnOnce logs a warning, unless it has logged one with the same key.
func (f *Bootstrapper) warnOnce(key, message string, fields ...any) {
	if _, logged := f.warned.LoadOrStore(key, true); !logged {
		f.logger.Warn(message, fields...)
	}
}

// warnSilent logs once why an address does not answer.
func (f *Bootstrapper) warnSilent(addr, message string, err error) {
	if time.Since(f.started) > 2*time.Second { // nodes that start together need some time
		f.warnOnce(addr, message, "peer", addr, "err", err, "remedy", fault.As(err).Remedy)
	}
}

// joinAddresses returns the addresses in --join, and those that its lookups find now.
func (f *Bootstrapper) joinAddresses(ctx context.Context) []string {
	return append(f.resolve(ctx), f.joins...)
}

// discover asks each address in --join or in its lookups to describe itself. It calls `found` for
// the other nodes that respond, one at a time, until `found` returns false.
func (f *Bootstrapper) discover(ctx context.Context, found func(*describeReply) (more bool)) {
	f.describeAll(ctx, f.joinAddresses(ctx), func(addr string, rep *describeReply, err error) bool {
		if err == nil {
			isSelf := candidateOf(rep.Node) == candidateOf(f.self.Descriptor())
			return isSelf || found(rep)
		}
		f.warnSilent(addr, "an address in --join does not respond as a node", err)
		return true
	})
}

// describeAll asks each address to describe itself. It passes the results to `report`, one at a
// time, until that returns false.
//
// These requests do not verify host names, because certificates rarely name IP addresses. Callers
// must send everything else to the address that a node advertises.
func (f *Bootstrapper) describeAll(
	ctx context.Context, addresses []string, report func(addr string, rep *describeReply, err error) (more bool),
) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var mu sync.Mutex
	var asking errgroup.Group
	asking.SetLimit(maxDescribing)
	for _, addr := range addresses {
		if ctx.Err() != nil {
			break
		}
		asking.Go(func() error {
			rep, err := describeFrom(ctx, f.dialAnyHost, addr, f.address())
			mu.Lock()
			defer mu.Unlock()
			if ctx.Err() == nil && !report(addr, rep, err) {
				cancel()
			}
			return nil
		})
	}
	_ = asking.Wait()
}

// candidate tells nodes apart that have no ID yet, however many addresses lead to each.
type candidate struct {
	instance base.InstanceID
	peer     string
}

func candidateOf(n base.NodeDescriptor) candidate { return candidate{n.Instance, n.Peer} }

// discoverFounders returns the sorted peer addresses of the nodes that form the cluster, if exactly
// `expect` distinct nodes respond. It returns nil if one of them is already a member of a cluster.
//
// The count prevents two clusters. A DNS response can be incomplete, but any two lists that have
// all the nodes are equal, so they name the same coordinator.
func (f *Bootstrapper) discoverFounders(ctx context.Context, expect int) ([]string, error) {
	if expect == 0 {
		return nil, fault.New(fault.Invalid,
			"this node finds its peers by DNS, so it must be told how many nodes form the cluster").
			WithRemedy("start exactly N nodes, and run `almanac init --expect N`")
	}
	nodes, formed := map[candidate]string{candidateOf(f.self.Descriptor()): f.address()}, false
	f.discover(ctx, func(rep *describeReply) bool {
		nodes[candidateOf(rep.Node)], formed = rep.Node.Peer, !rep.Cluster.IsZero()
		return !formed
	})
	if formed {
		return nil, nil
	}
	founders := slices.Sorted(maps.Values(nodes))
	if len(slices.Compact(slices.Clone(founders))) < len(founders) {
		return nil, fault.New(fault.Invalid, "several nodes advertise the same address: %s", enumerate(founders)).
			WithRemedy("give each node its own --advertise-peer")
	}
	return founders, f.checkCount(founders, expect)
}

func (f *Bootstrapper) checkCount(founders []string, expect int) error {
	if len(founders) == expect {
		return nil
	}
	return fault.New(fault.Invalid, "expected %d nodes, but node %s found %d: %s",
		expect, f.address(), len(founders), enumerate(founders)).
		WithRemedy("start exactly that many nodes, wait until --join names all of them, and run `almanac init` again")
}

func enumerate(addresses []string) string { return strings.Join(addresses, ", ") }

// joinDiscovered registers with the first member of a cluster that the lookups find.
func (f *Bootstrapper) joinDiscovered(ctx context.Context) (err error) {
	f.discover(ctx, func(rep *describeReply) bool {
		if !rep.Cluster.IsZero() {
			err = f.tryRegister(ctx, rep.Node.Peer)
		}
		return err == nil && f.self.Identity() == nil
	})
	return err
}

// DiscoverMoved is like FindMoved, for the lookups in --join. Their results change as other nodes
// restart, so it repeats them until ctx is done. The caller ends it once it has reached placement.
func (f *Bootstrapper) DiscoverMoved(ctx context.Context, learn func([]base.NodeDescriptor)) {
	for len(f.lookups) > 0 {
		f.discover(ctx, func(rep *describeReply) bool {
			f.learnFrom(rep, learn)
			return true
		})
		select {
		case <-ctx.Done():
			return
		case <-time.After(lookupInterval):
		}
	}
}
