package compat

import (
	"os"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Every release that has these enum fields rejects the values that it does not know.
var rejectsUnknownValues = map[protoreflect.FullName]bool{
	"almanac.v1.JobsListRequest.state": true,
	"almanac.v1.JobSelector.states":    true,
	"almanac.v1.RecordWrite.action":    true,
}

// A node of the last release accepts a request with a field that it does not know, and ignores the
// field. Clients prevent that for the fields that have the option `level`.
func TestNewRequestFieldsHaveALevel(t *testing.T) {
	stored, err := os.ReadFile("testdata/api.binpb")
	if err != nil {
		t.Fatal(err)
	}
	var set descriptorpb.FileDescriptorSet
	if err := proto.Unmarshal(stored, &set); err != nil {
		t.Fatal(err)
	}
	released, err := protodesc.NewFiles(&set)
	if err != nil {
		t.Fatal(err)
	}
	isReleased := func(d protoreflect.Descriptor) bool {
		_, err := released.FindDescriptorByName(d.FullName())
		return err == nil
	}
	seen := make(map[protoreflect.FullName]bool)
	var check func(protoreflect.MessageDescriptor)
	check = func(m protoreflect.MessageDescriptor) {
		if m == nil || seen[m.FullName()] {
			return
		}
		seen[m.FullName()] = true
		for i := range m.Fields().Len() {
			f := m.Fields().Get(i)
			if !isReleased(f) {
				level := proto.GetExtension(f.Options(), almanacv1.E_Level).(uint32)
				if !proto.HasExtension(f.Options(), almanacv1.E_Level) || level != 0 && level != command.Level {
					t.Errorf("add [(level) = %d] to the new field %s", command.Level, f.FullName())
				}
				continue
			}
			check(f.Message())
			if rejectsUnknownValues[f.FullName()] {
				continue
			}
			for j := 0; f.Enum() != nil && j < f.Enum().Values().Len(); j++ {
				if value := f.Enum().Values().Get(j); !isReleased(value) {
					t.Errorf("the last release would misread %s in %s; add a field instead", value.Name(), f.FullName())
				}
			}
		}
	}
	for file := range func(yield func(protoreflect.FileDescriptor) bool) {
		protoregistry.GlobalFiles.RangeFilesByPackage("almanac.v1", yield)
	} {
		for i := range file.Services().Len() {
			for methods, j := file.Services().Get(i).Methods(), 0; j < methods.Len(); j++ {
				if method := methods.Get(j); isReleased(method) {
					check(method.Input())
				}
			}
		}
	}
	if !seen["almanac.v1.PutRequest"] {
		t.Errorf("the test has visited only %v", seen)
	}
}
