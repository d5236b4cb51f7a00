package protodecode

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
)

// batches returns one request of each type that the package decodes itself.
func batches(events, headers int) []proto.Message {
	publish := &almanacv1.PublishRequest{Topic: "t", RequestId: &almanacv1.RequestId{Number: 7}, Atomic: true}
	cronos := &cronosdb.PublishBatchRequest{AllowDuplicate: true}
	for i := range events {
		id := fmt.Sprint("é", i)
		ours := &almanacv1.NewEvent{
			Payload: []byte("data"), MessageId: id, OrderingKey: []byte("k"), DueMs: 300, DelayMs: 2, Replace: true,
		}
		theirs := &cronosdb.Event{
			Payload: []byte("data"), MessageId: id, Topic: "t", ScheduleTs: -1, Offset: 4, Meta: map[string]string{},
		}
		for j := range headers {
			name := fmt.Sprint("h", j)
			ours.Headers = append(ours.Headers, &almanacv1.Header{Name: name, Value: []byte(id)})
			theirs.Meta[name] = id
		}
		publish.Events = append(publish.Events, ours)
		cronos.Events = append(cronos.Events, theirs)
	}
	stream := &almanacv1.StreamRequest{Calls: []*almanacv1.StreamCall{
		{Id: 1, TimeoutMs: 2, Traceparent: "p", Request: &almanacv1.StreamCall_Publish{Publish: publish}},
		{Id: 2, Request: &almanacv1.StreamCall_Get{Get: &almanacv1.GetRequest{Key: []byte("k")}}},
	}}
	return []proto.Message{publish, stream, cronos}
}

func encode(t testing.TB, m proto.Message) []byte {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// nest encodes a delimited field.
func nest(number protowire.Number, contents ...[]byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), slices.Concat(contents...))
}

// compareWithLibrary decodes b into `got`, whose earlier contents must disappear.
func compareWithLibrary(t *testing.T, b []byte, got proto.Message) {
	want := got.ProtoReflect().New().Interface()
	wantErr := proto.Unmarshal(b, want)
	input := bytes.Clone(b)
	err := Unmarshal(input, got)
	clear(input) // gRPC reuses its buffers.
	if (err == nil) != (wantErr == nil) {
		t.Fatalf("%x as %T: got the error %v, want %v", b, got, err, wantErr)
	}
	if err == nil && !proto.Equal(got, want) {
		t.Fatalf("%x as %T: got %v, want %v", b, got, got, want)
	}
}

func FuzzUnmarshal(f *testing.F) {
	for _, m := range slices.Concat(batches(1, 0), batches(3, 10)) {
		f.Add(encode(f, m))
	}
	publish := nest(8, encode(f, batches(1, 1)[0]))
	f.Add(nest(1, publish, publish))
	f.Add(nest(1, publish, nest(3), publish))
	f.Add(nest(1, nest(5, nest(protowire.MaxValidNumber+1))))
	f.Fuzz(func(t *testing.T, b []byte) {
		for _, m := range batches(1, 1) {
			compareWithLibrary(t, b, m)
		}
	})
}

// The changes yield invalid UTF-8 in each string, wrong wire types, and unknown or repeated fields.
func TestUnmarshalMatchesLibraryAfterAnyChangeOfOneByte(t *testing.T) {
	for _, m := range batches(2, 1) {
		valid := encode(t, m)
		for i := range valid {
			compareWithLibrary(t, valid[:i], m)
			changed := bytes.Clone(valid)
			for value := range 256 {
				changed[i] = byte(value)
				compareWithLibrary(t, changed, m)
			}
		}
	}
}

func TestUnmarshalLetsCallersAppendToAnEvent(t *testing.T) {
	want := batches(2, 2)[0]
	var got almanacv1.PublishRequest
	if err := Unmarshal(encode(t, want), &got); err != nil {
		t.Fatal(err)
	}
	first := got.Events[0]
	if cap(first.Payload) > len(first.Payload) || cap(first.Headers) > len(first.Headers) {
		t.Error("appending to the first event would overwrite the second")
	}
}

func TestUnmarshalSavesMostAllocations(t *testing.T) {
	for _, m := range batches(100, 3) {
		b := encode(t, m)
		own := testing.AllocsPerRun(3, func() { _ = Unmarshal(b, m) })
		library := testing.AllocsPerRun(3, func() { _ = proto.Unmarshal(b, m) })
		if own > library/3 {
			t.Errorf("%T: %v allocations, and the library needs %v", m, own, library)
		}
	}
}
