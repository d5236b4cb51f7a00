package rbac

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/property"
)

// bounds are where the spans of the model begin and end. The last end is none.
var bounds = []string{"", "a", "a\x00", "b", "b\x00", "c", ""}

type cut struct{ from, to int }

func (c cut) span() base.Span {
	return base.Span{Start: []byte(bounds[c.from]), End: []byte(bounds[c.to])}
}

var cuts = rapid.Custom(func(t *rapid.T) cut {
	from := rapid.IntRange(0, len(bounds)-2).Draw(t, "from")
	return cut{from, rapid.IntRange(from+1, len(bounds)-1).Draw(t, "to")}
})

// checkModel compares rights with the set of all pieces between two bounds.
func checkModel(t *rapid.T) {
	granted := rapid.SliceOfN(cuts, 0, 5).Draw(t, "granted")
	var grants []Grant
	pieces := make(map[int]bool)
	for _, c := range granted {
		grants = append(grants, OnKeys(Read, "shop", c.span()))
		for i := c.from; i < c.to; i++ {
			pieces[i] = true
		}
	}
	need, all, some := cuts.Draw(t, "need"), true, false
	for i := need.from; i < need.to; i++ {
		all, some = all && pieces[i], some || pieces[i]
	}
	r := NewPermissions(grants...)
	if got := r.Allow(OnKeys(Read, "shop", need.span())); got != all {
		t.Fatalf("grants %v, need %v: %v", grants, OnKeys(Read, "shop", need.span()), got)
	}
	part := cut{need.to, need.from}
	for i := need.from; i < need.to; i++ {
		if pieces[i] {
			part = cut{min(part.from, i), i + 1}
		}
	}
	if got, ok := r.Part(OnKeys(Read, "shop", need.span())); ok != some ||
		ok && fmt.Sprint(got) != fmt.Sprint(part.span()) {
		t.Fatalf("of %v the grants %v cover the part %v, %v", need.span(), grants, got, ok)
	}
	if r.Allow(OnKeys(Write, "shop", need.span())) || r.Allow(OnKeys(Read, "other", need.span())) {
		t.Fatal("a grant holds for another action or keyspace")
	}
}

// Grants together must cover the whole span of a call.
func TestPermissionsCombineGrants(t *testing.T) { property.Check(t, checkModel) }

func FuzzGrantsAddUp(f *testing.F) { f.Fuzz(rapid.MakeFuzz(checkModel)) }

func TestParse(t *testing.T) {
	for text, want := range map[string]Grant{
		"read:shop/orders/17":    OnKeys(Read, "shop", base.PointSpan([]byte("orders/17"))),
		"read:shop/orders/*":     OnKeys(Read, "shop", base.Span{Start: []byte("orders/"), End: []byte("orders0")}),
		"write:shop/[a,m)":       OnKeys(Write, "shop", base.Span{Start: []byte("a"), End: []byte("m")}),
		"write:shop/[a,)":        OnKeys(Write, "shop", base.Span{Start: []byte("a")}),
		"read:shop/*":            OnKeyspace(Read, "shop"),
		"read:default/100%25%2A": OnKeys(Read, "default", base.PointSpan([]byte("100%*"))),
		"publish:mail-*":         {Publish, "", base.Span{Start: []byte("mail-"), End: []byte("mail.")}},
		"subscribe:mail":         OnTopic(Subscribe, "mail"),
		"inspect:mail":           OnTopic(Inspect, "mail"),
		"manage:shop/*":          OnKeyspace(Manage, "shop"),
		"manage:mail":            OnTopic(Manage, "mail"),
		"view":                   OnCluster(View),
	} {
		got, err := Parse(text)
		if err != nil || compare(got, want) != 0 {
			t.Errorf("%s is %+v, %v", text, got, err)
		}
		if got.String() != text {
			t.Errorf("%s is written %v", text, got)
		}
	}
}

func TestParseRejectsInvalidGrants(t *testing.T) {
	for text, why := range map[string]string{
		"write:shop/[m,a)": "must sort after its start",
		"write:shop/[a,a)": "must sort after its start",
		"write:shop/[a,m":  "must have the form [START,END)",
		"write:shop":       "names a keyspace but no keys",
		"write:/a":         "names no keyspace",
		"write:shop/":      "must name a key",
		"write:shop/a*b":   "reserved characters",
		"write:shop/%zz":   "invalid percent-encoding",
		"publish:mail/a":   "must not contain a slash",
		"manage:shop/a":    "only to a whole keyspace",
		"admin:shop":       "applies to the whole cluster",
		"drop:shop/*":      "must begin with an action",
		"":                 "is empty",
		"manage:/*":        "names no keyspace",
		"read:*/*":         "must not contain a wildcard",
		"see:shop/*":       "must begin with an action",
		"track:mail":       "must begin with an action",
		":a":               "must begin with an action",
		"subscribe:":       "must name keys or topics",
	} {
		_, err := Parse(text)
		if fault.KindOf(err) != fault.Invalid || !strings.Contains(err.Error(), why) || fault.As(err).Remedy == "" {
			t.Errorf("%q: %v", text, err)
		}
	}
}

// Every grant that Parse accepts has one canonical text.
func FuzzParse(f *testing.F) {
	f.Add("read:shop/orders/*")
	f.Add("write:shop/[a%2C,m)")
	f.Add("publish:%FF*")
	f.Add("manage:a%2F*")
	f.Add("read:a%2Fb/*")
	f.Fuzz(func(t *testing.T, text string) {
		g, err := Parse(text)
		if err != nil {
			return
		}
		again, err := Parse(g.String())
		if err != nil || compare(again, g) != 0 {
			t.Errorf("%q is %v, which is %v, %v", text, g, again, err)
		}
		if list, err := ParseAll([]string{g.String(), "view", "view"}); err != nil || len(list) > 2 ||
			!slices.ContainsFunc(list, func(x Grant) bool { return compare(x, g) == 0 }) {
			t.Errorf("%v with view: %v, %v", g, list, err)
		}
	})
}

func TestInvalidRecordsAreRejected(t *testing.T) {
	many := make([]Grant, MaxGrants+1)
	for what, err := range map[string]error{
		"a user named node":     (&User{Name: "node"}).Check(),
		"root with grants":      (&User{Name: Root, Grants: many[:1]}).Check(),
		"many roles":            (&User{Name: "ann", Roles: make([]string, MaxRoles+1)}).Check(),
		"many grants":           (&User{Name: "ann", Grants: many}).Check(),
		"many grants of a role": (&Role{Name: "staff", Grants: many}).Check(),
		"a token for anonymous": (&Token{User: Anonymous}).Check(),
	} {
		if k := fault.KindOf(err); k != fault.Invalid && k != fault.TooLarge {
			t.Errorf("%s: %v", what, err)
		}
	}
	if err := (&User{Name: "ann", Grants: many[:MaxGrants], Roles: make([]string, MaxRoles)}).Check(); err != nil {
		t.Error(err)
	}
}

// grantsOf parses grants that are right.
func grantsOf(t *testing.T, texts ...string) []Grant {
	list, err := ParseAll(texts)
	if err != nil {
		t.Fatal(err)
	}
	return list
}

func TestSnapshot(t *testing.T) {
	hash := func(n byte) (h [32]byte) { h[0] = n; return h }
	b := NewSnapshot(Rules{On: true, Changes: 9},
		[]*User{{Name: "ann", Grants: grantsOf(t, "read:shop/a/*"), Roles: []string{"staff", "gone"}, Since: 4}},
		[]*Role{{Name: "staff", Grants: grantsOf(t, "view", "write:shop/a/*")}},
		[]*Token{
			{Name: "old", User: "ann", Hash: hash(1), CreatedAtChange: 3},
			{Name: "new", User: "ann", Hash: hash(2), CreatedAtChange: 5},
			{Name: "ben's", User: "ben", Hash: hash(3), CreatedAtChange: 5},
		})
	ann := b.Permissions("ann")
	for text, want := range map[string]bool{
		"read:shop/a/1": true, "write:shop/a/1": true, "view": true,
		"read:shop/b": false, "read:shop/*": false, "admin": false, "publish:mail": false,
	} {
		if got := ann.Allow(grantsOf(t, text)[0]); got != want {
			t.Errorf("ann may %s: %v", text, got)
		}
	}
	if !b.Permissions(Root).Allow(OnCluster(Admin)) || b.Permissions("ben").Allow(OnCluster(View)) {
		t.Error("root may not all, or an unknown user may something")
	}
	for n, want := range map[byte]string{1: "", 2: "new", 3: "", 4: ""} {
		token, err := b.Bearer(hash(n))
		if want == "" && fault.KindOf(err) != fault.Unauthenticated ||
			want != "" && (err != nil || token.Name != want) {
			t.Errorf("token %d: %+v, %v", n, token, err)
		}
	}
}

func TestCallerOfLimitedToken(t *testing.T) {
	c := Caller{
		User: "ann", Permissions: NewPermissions(grantsOf(t, "read:shop/*")...),
		Restriction: NewPermissions(grantsOf(t, "read:shop/a", "view")...),
	}
	for text, want := range map[string]fault.Kind{
		"read:shop/a": 0, "read:shop/b": fault.PermissionDenied, "view": fault.PermissionDenied,
	} {
		if err := c.May(grantsOf(t, text)[0]); fault.KindOf(err) != want {
			t.Errorf("%s: %v", text, err)
		}
	}
}

func TestSubscribeIncludesInspect(t *testing.T) {
	ann := &User{Name: "ann", Grants: grantsOf(t, "subscribe:[a,m)", "inspect:[m,z)")}
	b := NewSnapshot(Rules{}, []*User{ann}, nil, nil)
	for need, want := range map[string]string{
		"inspect:b":     "true the user has the grant subscribe:[a,m)",
		"inspect:[a,z)": "true several of the user's grants cover it together",
		"subscribe:n":   "false the grants of the user and its roles do not fully cover it",
	} {
		allowed, reason := b.Explain("ann", grantsOf(t, need)[0])
		if got := fmt.Sprint(allowed, " ", reason); got != want {
			t.Errorf("%s: %s", need, got)
		}
	}
	if got := fmt.Sprint(b.Caller("ann").Grants()); got != "[subscribe:[a,m) inspect:[m,z)]" {
		t.Errorf("the listed grants are %s", got)
	}
}

func BenchmarkAllow(b *testing.B) {
	var grants []Grant
	for i := range 200 {
		grants = append(grants, OnKeys(Read, "shop", base.PointSpan(fmt.Appendf(nil, "orders/%03d", i))))
	}
	r, need := NewPermissions(grants...), OnKeys(Read, "shop", base.PointSpan([]byte("orders/117")))
	for b.Loop() {
		if !r.Allow(need) {
			b.Fatal("refused")
		}
	}
}
