// Package errtext handles error messages of the form "cause; remedy", where the remedy tells the user what to do. The remedy cannot be a
// struct field, because errors are sent as plain text between processes, which may run different releases.
package errtext

import "strings"

const separator = "; "

// Split returns the two parts of an error's text. The remedy is empty if there is none.
func Split(text string) (cause, remedy string) {
	cause, remedy, _ = strings.Cut(text, separator)
	return cause, remedy
}

// Cause joins texts into the cause of an error. It replaces each "; " with ", ", because Split would treat the text after a "; " as the
// remedy.
func Cause(texts ...string) string {
	return strings.ReplaceAll(strings.Join(texts, separator), separator, ", ")
}
