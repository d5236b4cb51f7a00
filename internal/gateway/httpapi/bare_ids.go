package httpapi

import (
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// unmarshalJSON decodes a request, in which a message ID without a key searches by default. Binary
// requests cannot have that default, because the clients of 0.5.0 send handles in the same form.
func unmarshalJSON(body []byte, request proto.Message) error {
	if err := protojson.Unmarshal(body, request); err != nil {
		return err
	}
	for _, ref := range eventRefs(request) {
		if ref != nil && ref.Search == nil {
			ref.Search = new(true)
		}
	}
	return nil
}

// eventRefs returns the references to events in a request. Some may be nil.
func eventRefs(request proto.Message) (refs []*almanacv1.EventRef) {
	switch r := request.(type) {
	case interface{ GetEvent() *almanacv1.EventRef }:
		return append(refs, r.GetEvent())
	case interface{ GetEvents() []*almanacv1.EventRef }:
		return r.GetEvents()
	case *almanacv1.JobsChangeRequest:
		return eventRefs(r.GetRewind())
	case *almanacv1.CommitRequest:
		for _, item := range r.GetItems() {
			refs = append(refs, item.GetCancel().GetEvents()...)
			refs = append(refs, item.GetReschedule().GetEvent(), item.GetSignal().GetEvent())
		}
	}
	return refs
}
