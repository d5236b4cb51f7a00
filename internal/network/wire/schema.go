package wire

// This file binds the messages of control.proto to Go structs. Those mostly consist of types of the
// pure packages, which must not depend on protobuf. Generated structs would mirror them, and every
// field would need a conversion in each direction. buf therefore generates only the descriptors.

import (
	_ "embed"
	"reflect"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

//go:embed control.binpb
var descriptors []byte

var schema = sync.OnceValue(func() protoreflect.FileDescriptor {
	// The file declares its own options, so only a second pass can parse their values.
	options := new(protoregistry.Types)
	declared := parseSchema(options).Extensions()
	for i := range declared.Len() {
		mustParse(options.RegisterExtension(dynamicpb.NewExtensionType(declared.Get(i))))
	}
	return parseSchema(options)
})

func parseSchema(options *protoregistry.Types) protoreflect.FileDescriptor {
	var set descriptorpb.FileDescriptorSet
	mustParse(proto.UnmarshalOptions{Resolver: options}.Unmarshal(descriptors, &set))
	file, err := protodesc.NewFile(set.GetFile()[0], protoregistry.GlobalFiles)
	mustParse(err)
	return file
}

func mustParse(err error) {
	if err != nil {
		invariant.Violated("the schema of control messages is invalid: %v", err)
	}
}

// binding relates the fields of a message to those of a struct, in the order of the schema.
type binding struct {
	name     string
	fields   []*field
	byNumber map[uint64]*field
	hasOneof bool
}

// field relates a field of a message to a field of a struct.
type field struct {
	number            uint64
	index             int // in the struct
	kind              protoreflect.Kind
	repeated, inOneof bool
	message           *binding // set if the kind is a message
	record            *record  // set if the value keeps its stored encoding

	// These are the field's options in the schema.
	level             uint32
	feature           string
	reads, idempotent bool
}

var bindings sync.Map // from the reflect.Type of a struct to its *binding

// bindingOf returns the binding of a control message, and the struct that x points to.
func bindingOf(x Control) (*binding, reflect.Value) {
	v := reflect.ValueOf(x).Elem()
	known, ok := bindings.Load(v.Type())
	if !ok {
		known = bind(schema().Messages().ByName(protoreflect.Name(v.Type().Name())), v.Type())
		bindings.Store(v.Type(), known)
	}
	return known.(*binding), v
}

// bind panics unless a message and a struct have the same fields. A field that is added to only one
// of them therefore fails every test that sends the message.
func bind(m protoreflect.MessageDescriptor, t reflect.Type) *binding {
	if m == nil || m.Fields().Len() != t.NumField() {
		invariant.Violated("control.proto has no message with the fields of %v", t)
	}
	b := &binding{name: t.Name(), byNumber: make(map[uint64]*field), hasOneof: m.Oneofs().Len() > 0}
	for i := range m.Fields().Len() {
		f := bindField(m.Fields().Get(i), t)
		b.fields, b.byNumber[f.number] = append(b.fields, f), f
	}
	return b
}

// goKinds lists the kinds of Go values that each supported kind of field can hold.
var goKinds = map[protoreflect.Kind][]reflect.Kind{
	protoreflect.BoolKind:    {reflect.Bool},
	protoreflect.Uint32Kind:  {reflect.Uint8, reflect.Uint32},
	protoreflect.Uint64Kind:  {reflect.Uint64},
	protoreflect.Sint64Kind:  {reflect.Int, reflect.Int64},
	protoreflect.StringKind:  {reflect.String},
	protoreflect.BytesKind:   {reflect.Slice},
	protoreflect.MessageKind: {reflect.Struct},
}

func bindField(d protoreflect.FieldDescriptor, parent reflect.Type) *field {
	name := strings.ReplaceAll(string(d.Name()), "_", "")
	member, ok := parent.FieldByNameFunc(func(n string) bool { return strings.EqualFold(n, name) })
	if !ok || len(member.Index) > 1 {
		invariant.Violated("%v has no field for %s", parent, d.FullName())
	}
	t := member.Type
	if d.IsList() || t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	f := &field{
		number: uint64(d.Number()), index: member.Index[0], kind: d.Kind(), repeated: d.IsList(),
		inOneof: d.ContainingOneof() != nil,
	}
	switch {
	case f.kind == protoreflect.BytesKind && storedTypes[t] != nil:
		f.record = storedTypes[t]
	case !slices.Contains(goKinds[f.kind], t.Kind()):
		invariant.Violated("%s cannot hold a value of type %v", d.FullName(), t)
	case f.kind == protoreflect.MessageKind:
		f.message = bind(d.Message(), t)
	}
	for option, value := range d.Options().ProtoReflect().Range {
		switch option.Name() {
		case "level":
			f.level = uint32(value.Uint())
		case "feature":
			f.feature = value.String()
		case "reads":
			f.reads = value.Bool()
		case "idempotent":
			f.idempotent = value.Bool()
		}
	}
	return f
}

// record is the stored encoding of a type. Both functions take a pointer to a value of that type.
type record struct {
	append func(b []byte, x any) []byte
	decode func(b []byte, x any) error
}

// storedTypes lists the types that keep their stored encoding inside control messages.
var storedTypes = func() map[reflect.Type]*record {
	all := make(map[reflect.Type]*record)
	addTable(all, &catalogue.TopicTable)
	addTable(all, &catalogue.KeyspaceTable)
	addTable(all, &catalogue.GroupTable)
	addTable(all, &catalogue.NodeTable)
	addTable(all, &catalogue.RangeTable)
	addTable(all, &catalogue.MoveTable)
	addTable(all, &catalogue.SettingTable)
	addTable(all, &catalogue.RulesTable)
	addRecord(all, catalogue.AppendBootstrap, catalogue.ReadBootstrap)
	addRecord(all, codec.AppendNode, (*codec.Reader).Node)
	addRecord(all, codec.AppendTopicPolicy, (*codec.Reader).TopicPolicy)
	addRecord(all, codec.AppendHolder, (*codec.Reader).Holder)
	addRecord(all, appendEvent, decodeEvent)
	addRecord(all, catalogue.AppendPush, into(catalogue.ReadPush))
	addRecord(all, timeline.AppendPolicy, into(timeline.ReadPolicy))
	addRecord(all, timeline.AppendStart, into(timeline.ReadStart))
	return all
}()

func addTable[T any](all map[reflect.Type]*record, table *catalogue.Table[T]) {
	all[reflect.TypeFor[T]()] = &record{
		append: func(b []byte, x any) []byte { return append(b, table.Encode(x.(*T))...) },
		decode: func(b []byte, x any) (err error) {
			*x.(*T), err = table.Decode(b)
			return err
		},
	}
}

func addRecord[T any](all map[reflect.Type]*record, write func([]byte, *T) []byte, read func(*codec.Reader, *T)) {
	t := reflect.TypeFor[T]()
	all[t] = &record{
		append: func(b []byte, x any) []byte { return write(b, x.(*T)) },
		decode: func(b []byte, x any) error {
			r := codec.NewReader(b)
			read(&r, x.(*T))
			return r.End(t.Name())
		},
	}
}

func into[T any](read func(*codec.Reader) T) func(*codec.Reader, *T) {
	return func(r *codec.Reader, x *T) { *x = read(r) }
}
