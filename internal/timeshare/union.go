package timeshare

import "time"

// unionSegments bounds the memory of a Union.
const unionSegments = 256

// A Union measures periods that may overlap or arrive twice. The zero value is ready to use, but not concurrently.
type Union struct {
	ledger  Ledger
	account Account
}

// Add returns the part of a period that no earlier one has covered.
func (u *Union) Add(start, end time.Duration) (added time.Duration) {
	before := u.ledger.Total()
	u.ledger.Claim(start, end, &u.account)
	u.ledger.Trim(unionSegments)
	return u.ledger.Total() - before
}
