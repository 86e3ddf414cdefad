// Package seam lets this module's tests replace a dependency of one object, without an exported field or a global variable.
//
// A struct embeds a Slot under an unexported alias. A Slot has no exported methods, so the struct's API does not change, and only
// packages that can import this one can fill it.
package seam

// A Slot holds the replacement for a dependency of type T. It is empty in production.
type Slot[T any] struct{ replacement *T }

func (s *Slot[T]) slot() *Slot[T] { return s }

// A Holder is a pointer to a struct that embeds a Slot.
type Holder[T any] interface{ slot() *Slot[T] }

// Set fills the slot of h. Call it before h is first used.
func Set[T any](h Holder[T], replacement T) { h.slot().replacement = &replacement }

// Get returns the replacement in the slot of h, or the zero value if the slot is empty.
func Get[T any](h Holder[T]) (replacement T) {
	if p := h.slot().replacement; p != nil {
		return *p
	}
	return replacement
}
