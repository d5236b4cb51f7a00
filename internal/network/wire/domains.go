package wire

import (
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// DomainChange changes the placement constraints of a keyspace or topic.
type DomainChange struct{ In, LeadersIn *string } // nil means no change; "" removes the constraint

// ApplyTo returns d with the change applied.
func (c *DomainChange) ApplyTo(d catalogue.Domains) catalogue.Domains {
	if c.In != nil {
		d.In = *c.In
	}
	if c.LeadersIn != nil {
		d.LeadersIn = *c.LeadersIn
	}
	return d
}
