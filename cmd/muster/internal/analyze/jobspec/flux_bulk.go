package jobspec

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// These constants limit how many jobs and input lists of one "flux bulksubmit" command are analyzed individually.
const (
	maxBulkJobs  = 1000
	maxBulkLists = 32
)

// bulkInputs splits the arguments of "flux bulksubmit" into a template and the inputs of each job. There is a job for each combination of
// the lists after ":::". A list after ":::+" adds no jobs, and is repeated as often as needed.
//
// If a list's values are only known at run time, the list is replaced by one unknown value, and the complete result is false.
func bulkInputs(args []string) (template []string, jobs [][]string, complete bool) {
	var lists [][]string // Each list begins with its separator, such as ":::".
	for _, arg := range args {
		switch {
		case strings.HasPrefix(arg, ":::"):
			lists = append(lists, []string{arg})
		case len(lists) == 0:
			template = append(template, arg)
		default:
			lists[len(lists)-1] = append(lists[len(lists)-1], arg)
		}
	}
	if len(newFluxOptions().read(template)) == 0 {
		template = append(template, "{}")
	}
	if len(lists) == 0 || len(lists) > maxBulkLists {
		return template, [][]string{nil}, false
	}
	count, complete := 1, true
	for i, list := range lists {
		isLinked, values := strings.HasSuffix(list[0], "+"), list[1:]
		inFile, expands := strings.HasPrefix(list[0], "::::"), strings.ContainsAny(strings.Join(values, ""), "$*?[{")
		if inFile || expands || len(values) == 0 || !isLinked && count*len(values) > maxBulkJobs {
			lists[i], complete = []string{list[0], unknown}, false
		} else if !isLinked {
			count *= len(values)
		}
	}
	for n := range count {
		jobs = append(jobs, nthCombination(lists, n))
	}
	return template, jobs, complete
}

// nthCombination returns the inputs of job n. The last list varies fastest.
func nthCombination(lists [][]string, n int) []string {
	inputs, rest := make([]string, len(lists)), n
	for i, list := range slices.Backward(lists) {
		if values := list[1:]; strings.HasSuffix(list[0], "+") {
			inputs[i] = values[n%len(values)]
		} else {
			inputs[i], rest = values[rest%len(values)], rest/len(values)
		}
	}
	return inputs
}

var placeholder = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`\{(\d*|cc|seq1?)([.:][^{}]*)?\}`) })

// fillPlaceholders replaces {} and {N} by a job's inputs. Flux's other placeholders, such as {cc} and {./}, become unknown.
func fillPlaceholders(template, inputs []string) (words []string) {
	for _, word := range template {
		next, size := 0, len(word)
		words = append(words, placeholder().ReplaceAllStringFunc(word, func(match string) string {
			field := match[1 : len(match)-1]
			if field == "" || field[0] == '.' || field[0] == ':' {
				field = strconv.Itoa(next) + field
				next++
			}
			i, err := strconv.Atoi(field)
			if err != nil || i >= len(inputs) || size > maxWord {
				return unknown
			}
			size += len(inputs[i])
			return inputs[i]
		}))
	}
	return words
}
