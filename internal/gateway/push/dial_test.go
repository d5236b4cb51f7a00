package push

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// fakeNetwork resolves every name to the next list of addresses, and records dials without making
// them.
func fakeNetwork(dialed *[]string, answers ...string) *Network {
	return &Network{
		Allow: []netip.Prefix{netip.MustParsePrefix("10.1.0.0/16")},
		Resolve: func(context.Context, string) (addrs []netip.Addr, _ error) {
			for text := range strings.FieldsSeq(answers[0]) {
				addrs = append(addrs, netip.MustParseAddr(text))
			}
			answers = answers[1:]
			return addrs, nil
		},
		Dial: func(_ context.Context, to netip.AddrPort) (net.Conn, error) {
			*dialed = append(*dialed, to.String())
			return nil, errors.New("the fake dialer does not connect")
		},
	}
}

func TestPosterDialsOnlyAllowedAddresses(t *testing.T) {
	// The proxy would be dialed instead of the target if the variables were honoured.
	t.Setenv("HTTPS_PROXY", "http://10.1.9.9:3128")
	t.Setenv("HTTP_PROXY", "http://10.1.9.9:3128")
	for _, c := range []struct{ url, answer, want string }{
		{"https://hook.test", "93.184.216.34", "93.184.216.34:443"},
		{"https://hook.test:8443", "2606:2800:220:1::1", "[2606:2800:220:1::1]:8443"},
		{"http://hook.test", "93.184.216.34", ""},
		{"http://hook.test", "::ffff:10.1.2.3", "10.1.2.3:80"},
		{"https://hook.test", "10.2.0.1 93.184.216.34 127.0.0.1 10.1.0.1", "93.184.216.34:443 10.1.0.1:443"},
		{"https://hook.test", "127.0.0.1 ::1 0.0.0.0 :: 169.254.169.254 192.168.0.1 100.64.0.1 224.0.0.1", ""},
		{"https://hook.test", "::ffff:127.0.0.1 fd00::1 fe80::1%eth0 64:ff9b::7f00:1 2002:7f00:1::1", ""},
		{"https://[::ffff:7f00:1]", "", ""},
		{"https://hook.test", "", ""},
	} {
		var dialed []string
		p := newPoster(fakeNetwork(&dialed, c.answer), "test")
		v := p.post(t.Context(), catalogue.Push{URL: c.url + "/?token=hidden"}, "id", nil, always)
		result, cause := v.result, v.cause
		if got := strings.Join(dialed, " "); got != c.want || result != observe.PushUnavailable {
			t.Errorf("%s at %s: dialed %q, want %q; %v: %s", c.url, c.answer, got, c.want, result, cause)
		}
		if strings.Contains(cause, "hidden") {
			t.Errorf("the cause reveals the URL: %s", cause)
		}
	}
}

func TestPosterIsNotFooledByDNSRebinding(t *testing.T) {
	var dialed []string
	n := fakeNetwork(&dialed, "93.184.216.34", "127.0.0.1")
	to := catalogue.Push{URL: "https://hook.test"}
	if err := n.CheckURL(to.URL); err != nil {
		t.Fatal(err)
	}
	p := newPoster(n, "test")
	p.post(t.Context(), to, "id", nil, always)
	cause := p.post(t.Context(), to, "id", nil, always).cause
	if len(dialed) != 1 || dialed[0] != "93.184.216.34:443" || !strings.Contains(cause, "--push-allow") {
		t.Errorf("dialed %q; the second attempt failed with %q", dialed, cause)
	}
}

func TestCheckURLNamesTheProblem(t *testing.T) {
	for url, want := range map[string]string{
		"https://ann:hidden@hook.test": "password", "hook.test/x": "must start with",
		"ftp://hook.test": "must start with",
		"https://":        "must have a host", "https://hook.test:70000": "port", "https://hook.test/a b": "spaces",
		"https://hook.test/#x": "fragment", "https://hook.test/%zz": "malformed", "http://hook.test": "plain HTTP",
		"https://10.0.0.1": "not a public address", "https://LOCALHOST": "not a public address",
		"https://hook.test/" + strings.Repeat("x", maxURLBytes): "longer",
	} {
		err := new(Network).CheckURL(url)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hidden") {
			t.Errorf("%.40s: got %v, want %q", url, err, want)
		}
	}
	if err := (&Network{Allow: Loopback}).CheckURL("HTTP://localhost:8080/x?y=1"); err != nil {
		t.Error(err)
	}
	for _, secret := range []string{"", "whsec_", "whsec_c2hvcnQ=", "whsec_!" + testSecret[6:], testSecret + "\n"} {
		if err := CheckSecret(secret); err == nil {
			t.Errorf("the secret %q is accepted", secret)
		}
	}
}

// URLs come from users, and networks from the node's configuration.
func FuzzParse(f *testing.F) {
	f.Add("https://hook.test:8443/a?b=c")
	f.Add("::ffff:10.0.0.1")
	f.Add("10.1.2.3/8")
	f.Fuzz(func(t *testing.T, text string) {
		if u, err := ParseURL(text); err == nil {
			r, err := new(poster).newRequest(t.Context(), catalogue.Push{URL: text}, "id", nil)
			if err != nil || r.URL.User != nil || r.URL.Hostname() != u.Hostname() {
				t.Errorf("%q gives the request %+v, %v", text, r, err)
			}
		}
		if p, err := ParseNetwork(text); err == nil && !p.Contains(p.Addr()) {
			t.Errorf("%q gives the empty network %v", text, p)
		}
	})
}

func always() bool { return true }
