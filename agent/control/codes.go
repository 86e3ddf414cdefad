package control

import "fmt"

// Values of Error.Code that the agent itself chooses. They are exit codes of the muster command.
const (
	CodeOther        = 1
	CodeUsage        = 2
	CodeNotFound     = 3
	CodeUnauthorized = 4
	CodeUnreachable  = 5
	CodeNoAgent      = 8
	CodeUnsupported  = 9
)

// Errorf returns an *Error with an exit code.
func Errorf(code int, format string, args ...any) error {
	return &Error{Text: fmt.Sprintf(format, args...), Code: code}
}
