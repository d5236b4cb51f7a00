package grpcapi

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/almanacdb/almanac/internal/network/auth"
)

func TestAuditFieldsCoverEveryAuditedMethod(t *testing.T) {
	for method, m := range Methods {
		name := protoreflect.FullName(strings.ReplaceAll(method[1:], "/", "."))
		d, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
		if err != nil {
			t.Fatal(err)
		}
		input := d.(protoreflect.MethodDescriptor).Input()
		request, err := protoregistry.GlobalTypes.FindMessageByName(input.FullName())
		if err != nil {
			t.Fatal(err)
		}
		empty := request.New()
		if push := input.Fields().ByName("push"); push != nil { // only push settings make a group's change audited
			empty.Mutable(push)
		}
		needs, _ := m.Rule(t.Context(), empty.Interface()) // an empty request may be invalid
		if (m.Audit != nil) != (auth.Audited(needs) || m.AuditIf != nil) {
			t.Errorf("%s: a method must be auth.Recorded exactly if it needs manage or admin", method)
		}
		if err := m.Audit.Check(input); err != nil {
			t.Errorf("%s: %v", method, err)
		}
	}
}
