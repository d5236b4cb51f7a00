package client

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

func (c *Client) logger() *slog.Logger { return cmp.Or(c.log, slog.Default()) }

func (c *Client) warn(message string) {
	if c.onWarning != nil {
		c.onWarning(message)
	} else {
		c.logger().Warn("almanac: " + message)
	}
}

func (c *Client) warnOnce(message string) { c.warnOncePer(message, message) }

// warnOncePer is for messages that differ although their cause is the same.
func (c *Client) warnOncePer(cause, message string) {
	if _, repeated := c.warned.LoadOrStore(cause, true); !repeated {
		c.warn(message)
	}
}

// starvationWarningInterval applies to a whole client, which may have thousands of subscriptions.
const starvationWarningInterval = 10 * time.Second

// warnOfStarvation reports a subscription whose streams the nodes keep refusing.
func (c *Client) warnOfStarvation(topic string, e *Error) {
	last := c.starvationWarned.Load()
	due := last == nil || time.Since(*last) >= starvationWarningInterval
	if due && c.starvationWarned.CompareAndSwap(last, new(time.Now())) {
		c.warn(fmt.Sprintf("this client gets no events of %q, and perhaps of other topics, "+
			"because the nodes refuse its streams: %v; %s", topic, e, e.Remedy))
	}
}

// warnIfDifferent warns once if a create with IfNotExists has found an object with other settings.
// It compares the fields that the request sets with the object's fields of the same names.
func (c *Client) warnIfDifferent(object string, request, existing proto.Message) {
	list := differences(request.ProtoReflect(), existing.ProtoReflect())
	if len(list) == 0 {
		return
	}
	slices.Sort(list)
	c.warnOnce(fmt.Sprintf("%s exists with %s; alter it, or state the existing settings",
		object, strings.Join(list, ", ")))
}

func differences(request, existing protoreflect.Message) (list []string) {
	for field, wanted := range request.Range {
		own := existing.Descriptor().Fields().ByName(field.Name())
		if own == nil || own.Name() == "name" || own.Kind() != field.Kind() || own.IsList() {
			continue
		}
		if actual := existing.Get(own); own.Message() != nil {
			list = append(list, differences(wanted.Message(), actual.Message())...)
		} else if !actual.Equal(wanted) {
			list = append(list, fmt.Sprintf("%s %s instead of %s", own.Name(), show(own, actual), show(own, wanted)))
		}
	}
	return list
}

func show(field protoreflect.FieldDescriptor, v protoreflect.Value) string {
	if enum := field.Enum(); enum != nil && enum.Values().ByNumber(v.Enum()) != nil {
		return string(enum.Values().ByNumber(v.Enum()).Name())
	}
	if field.Kind() == protoreflect.StringKind {
		return fmt.Sprintf("%q", v.String())
	}
	return v.String()
}
