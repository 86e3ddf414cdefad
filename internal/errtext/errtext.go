// Package errtext defines how an error's text carries advice: it reads "cause; remedy". Errors pass between processes and
// releases as text, so the remedy cannot be a field.
package errtext

import "strings"

const separator = "; "

// Split returns the two parts of an error's text. The remedy is empty if there is none.
func Split(text string) (cause, remedy string) {
	cause, remedy, _ = strings.Cut(text, separator)
	return cause, remedy
}

// Cause joins texts for use in an error's cause, so that Split takes no part of them for the remedy.
func Cause(texts ...string) string {
	return strings.ReplaceAll(strings.Join(texts, separator), separator, ", ")
}
