package auth

import "github.com/almanacdb/almanac/internal/network/admission"

// Method describes how a node treats the calls of one gRPC method.
type Method struct {
	Rule     Rule
	Metering Metering
	// Audit must be set exactly if the rule can require the permission "manage" or "admin", or if
	// AuditIf is set.
	Audit AuditFields
	// AuditIf, if set, selects finished unary calls for the audit log that need neither permission.
	AuditIf func(request, response any, err error) bool
	Stream  admission.StreamKind
}

// Methods maps the full name of each method of an API to its description.
type Methods map[string]Method

// StreamKind returns the kind of a streaming method.
func (m Methods) StreamKind(method string) admission.StreamKind { return m[method].Stream }

// Metered describes a method that reads or writes keys or events, so that rate limits apply to it.
func Metered(rule Rule) Method { return Method{Rule: rule, Metering: Counted} }

// Unmetered describes a method to which no rate limit applies.
func Unmetered(rule Rule) Method { return Method{Rule: rule, Metering: Free} }

// Recorded describes an unmetered method whose calls the audit log records, with the given fields
// of the request. List only fields that hold names, keys or settings. Never list a field that can
// contain values, payloads, passwords, password hashes or tokens.
func Recorded(rule Rule, fields ...string) Method {
	return Method{Rule: rule, Metering: Free, Audit: append(AuditFields{}, fields...)}
}
