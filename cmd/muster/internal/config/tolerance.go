package config

// A tolerance decides what becomes of a mistake that release 23c6fa9 accepted, such as an item that can never match. It
// returns the error to refuse it. With nil the value is used as it is written: dropping an item could empty a list, which
// often means "all".
type tolerance func(mistake error) error

func refuse(mistake error) error { return mistake }

func ignore(error) error { return nil }

// within adds a mistake's context before t gets it. A refused one is returned as it is, for the caller to wrap.
func (t tolerance) within(wrap func(error) error) tolerance {
	return func(mistake error) error {
		if t(wrap(mistake)) != nil {
			return mistake
		}
		return nil
	}
}
