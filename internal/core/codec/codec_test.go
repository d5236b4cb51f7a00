package codec

import (
	"bytes"
	"encoding/binary"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
	"github.com/almanacdb/almanac/internal/test/property"
)

// all holds a value of everything that has an encoding here.
type all struct {
	Number    uint64
	Signed    int64
	Small     uint32
	Truth     bool
	Bytes     []byte
	Text      string
	Span      base.Span
	Position  base.Position
	Mark      base.LogMark
	Ranges    []base.RangeDescriptor
	Nodes     []base.NodeDescriptor
	Fault     *fault.Error
	LongList  []uint64
	PointSpan base.Span
}

func (x *all) append(b []byte) []byte {
	b = binary.AppendVarint(binary.AppendUvarint(b, x.Number), x.Signed)
	b = AppendBool(binary.AppendUvarint(b, uint64(x.Small)), x.Truth)
	b = AppendBytes(AppendBytes(b, x.Bytes), x.Text)
	b = AppendMark(AppendPosition(AppendSpan(b, x.Span), x.Position), x.Mark)
	b = AppendList(AppendList(b, x.Ranges, AppendRange), x.Nodes, AppendNode)
	b = AppendList(AppendFault(b, x.Fault), x.LongList, func(b []byte, n *uint64) []byte {
		return binary.AppendUvarint(b, *n)
	})
	return AppendSpan(b, x.PointSpan)
}

func read(b []byte) (x all, err error) {
	r := NewReader(b)
	x.Number, x.Signed, x.Small, x.Truth = r.Uvarint(), r.Varint(), r.Uint32(), r.Bool()
	x.Bytes, x.Text = r.Bytes(), r.Text()
	x.Span, x.Position, x.Mark = r.Span(), r.Position(), r.Mark()
	x.Ranges, x.Nodes = List(&r, MinRange, (*Reader).Range), List(&r, MinNode, (*Reader).Node)
	x.Fault = r.Fault()
	x.LongList = List(&r, 1, func(r *Reader, n *uint64) { *n = r.Uvarint() })
	x.PointSpan = r.Span()
	return x, r.End("the whole")
}

func bytesOrNil(t *rapid.T, label string) []byte {
	b := rapid.SliceOfN(rapid.SampledFrom([]byte{0, 1, 'a', 0xff}), 0, 4).Draw(t, label)
	if len(b) == 0 {
		return nil
	}
	return b
}

var allGen = rapid.Custom(func(t *rapid.T) *all {
	span := func(label string) base.Span {
		return base.Span{Start: bytesOrNil(t, label+" start"), End: bytesOrNil(t, label+" end")}
	}
	x := &all{
		Number: rapid.Uint64().Draw(t, "number"), Signed: rapid.Int64().Draw(t, "signed"),
		Small: rapid.Uint32().Draw(t, "small"), Truth: rapid.Bool().Draw(t, "truth"),
		Bytes: bytesOrNil(t, "bytes"), Text: rapid.String().Draw(t, "text"), Span: span("span"),
		Position: rapid.Make[base.Position]().Draw(t, "position"), Mark: rapid.Make[base.LogMark]().Draw(t, "mark"),
		PointSpan: base.PointSpan(append([]byte("k"), bytesOrNil(t, "key")...)),
	}
	for range rapid.IntRange(0, 2).Draw(t, "ranges") {
		d := rapid.MakeCustom[base.RangeDescriptor](fuzztest.Records).Draw(t, "range")
		if d.Span = span("range's"); len(d.Replicas) == 0 {
			d.Replicas = nil
		}
		x.Ranges = append(x.Ranges, d)
		x.Nodes = append(x.Nodes, rapid.Make[base.NodeDescriptor]().Draw(t, "node"))
	}
	if rapid.Bool().Draw(t, "failed") {
		x.Fault = &fault.Error{
			Kind: fault.Kind(rapid.Byte().Draw(t, "kind")), Text: rapid.String().Draw(t, "why"),
			Remedy: rapid.String().Draw(t, "remedy"), Leader: 7, Range: base.RangeID(rapid.Uint64().Draw(t, "range")),
			Routes: x.Ranges,
		}
		switch rapid.SampledFrom([]string{"", "locked", "refused"}).Draw(t, "more") {
		case "refused":
			x.Fault.Item = &fault.Item{
				Index: 300, Result: 4, Reason: fault.Conflict, LastSeq: rapid.Int64().Draw(t, "last"),
			}
		case "locked":
			x.Fault.Holder = &base.Holder{
				Attempt: rapid.Make[base.Attempt]().Draw(t, "attempt"), Primary: bytesOrNil(t, "primary"),
				Request: rapid.Make[base.RequestID]().Draw(t, "request"), At: 7,
				First: bytesOrNil(t, "first"), Last: bytesOrNil(t, "last"), Key: bytesOrNil(t, "key"),
			}
		}
	}
	return x
})

// Every encoded value decodes to the original, and truncated or extended encodings are rejected.
func TestRoundTrip(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		want := allGen.Draw(t, "all")
		b := want.append([]byte("before"))[len("before"):]
		got, err := read(b)
		if err != nil || !reflect.DeepEqual(&got, want) {
			t.Fatalf("got %+v, %v; want %+v", got, err, want)
		}
		if _, err := read(append(bytes.Clone(b), 0)); fault.KindOf(err) != fault.Corrupt {
			t.Fatalf("with a byte more: %v", err)
		}
		if _, err := read(b[:rapid.IntRange(0, len(b)-1).Draw(t, "cut")]); fault.KindOf(err) != fault.Corrupt {
			t.Fatalf("cut short: %v", err)
		}
	})
}

// No input makes a Reader panic or allocate memory for data that is not there, and every accepted
// input is the only encoding of its value.
func FuzzReader(f *testing.F) {
	for i := range 20 {
		f.Add(allGen.Example(i).append(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		var x all
		var err error
		fuzztest.Bounded(t, len(b), func() { x, err = read(b) })
		if err != nil {
			if fault.KindOf(err) != fault.Corrupt {
				t.Errorf("got %v", err)
			}
			return
		}
		if again := x.append(nil); !bytes.Equal(again, b) {
			t.Errorf("%x is encoded as %x", b, again)
		}
	})
}

func TestReaderRejectsInvalidEncodings(t *testing.T) {
	huge := binary.AppendUvarint(nil, 1<<62)
	for name, tt := range map[string]struct {
		input []byte
		read  func(*Reader)
	}{
		"long form of a number": {[]byte{0x80, 0}, func(r *Reader) { r.Uvarint() }},
		"number of 65 bits":     {append(bytes.Repeat([]byte{0xff}, 9), 2), func(r *Reader) { r.Uvarint() }},
		"number of 33 bits":     {binary.AppendUvarint(nil, 1<<32), func(r *Reader) { r.Uint32() }},
		"truth value":           {[]byte{2}, func(r *Reader) { r.Bool() }},
		"length":                {huge, func(r *Reader) { r.Bytes() }},
		"count":                 {append(binary.AppendUvarint(nil, 2), 1, 2, 3), func(r *Reader) { r.Count(2) }},
		"span":                  {huge, func(r *Reader) { r.Span() }},
		"point without a zero":  {[]byte{3, 'k', 1}, func(r *Reader) { r.Span() }},
		"hidden point":          {[]byte{2, 'k', 2, 'k', 0}, func(r *Reader) { r.Span() }},
	} {
		r := NewReader(tt.input)
		tt.read(&r)
		if !r.Failed() || r.Len() != 0 || fault.KindOf(r.End(name)) != fault.Corrupt {
			t.Errorf("%s was taken", name)
		}
	}
}

// If the input is large enough for a list's length but the first element is invalid, List must not
// allocate memory for all elements.
func TestListAllocatesAsItParses(t *testing.T) {
	r := NewReader(append(binary.AppendUvarint(nil, 1<<20), bytes.Repeat([]byte{0xff}, 1<<20)...))
	list := List(&r, 1, func(r *Reader, n *uint64) { *n = r.Uvarint() })
	if !r.Failed() || cap(list) > maxPreallocated {
		t.Errorf("allocated %d elements", cap(list))
	}
}

func TestFormat(t *testing.T) {
	r := NewReader([]byte{1, 'x'})
	if r.Format(1, "a record"); r.Failed() || r.Len() != 1 {
		t.Errorf("a known format: %v", r.End("a record"))
	}
	r = NewReader([]byte{2, 'x'})
	r.Format(1, "a record")
	if f := fault.As(r.End("a record")); f == nil || f.Kind != fault.Unimplemented || f.Remedy == "" {
		t.Errorf("an unknown format: %v", f)
	}
}

// Each protocol has roles of its own, and only chains have a term.
func TestRolesFitTheProtocol(t *testing.T) {
	for p, roles := range map[base.Protocol][2]base.Role{
		base.ProtocolRaft: {base.RoleDemoting, base.RoleServing}, base.ProtocolChain: {base.RoleOut, base.RoleVoter},
	} {
		for i, role := range roles {
			want := base.RangeDescriptor{
				Range: 7, Protocol: p, Replicas: []base.ReplicaDescriptor{{Node: 1, Replica: 1, Role: role}},
			}
			if p == base.ProtocolChain {
				want.Term = 300
			}
			r := NewReader(AppendRange(nil, &want))
			var got base.RangeDescriptor
			r.Range(&got)
			if err := r.End("it"); i == 0 && (err != nil || !reflect.DeepEqual(got, want)) ||
				i == 1 && fault.KindOf(err) != fault.Corrupt {
				t.Errorf("%s with role %d: %+v, %v", p, role, got, err)
			}
		}
	}
}
