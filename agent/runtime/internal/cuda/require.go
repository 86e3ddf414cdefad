package cuda

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

var conditionSyntax = regexp.MustCompile(`^([A-Za-z]+)(=|!=|<=|>=|<|>)([^<>=!].*)$`)

// comparisons lists the results of Version.Compare that satisfy each operator.
var comparisons = map[string][]int{"=": {0}, "!=": {-1, 1}, "<": {-1}, "<=": {-1, 0}, ">": {1}, ">=": {0, 1}}

// Satisfies evaluates the value of an NVIDIA_REQUIRE_* variable: alternatives separated by spaces, each a list of
// conditions separated by commas, such as "cuda>=12.4 brand=tesla,driver>=535,driver<536". A condition on something
// unknown holds, so that only what certainly cannot work is refused.
func Satisfies(expression, driver, cuda string) (bool, error) {
	known := map[string]Version{"driver": ParseVersion(driver), "cuda": ParseVersion(cuda)}
	alternatives := strings.Fields(expression)
	for _, alternative := range alternatives {
		holds := true
		for _, condition := range strings.FieldsFunc(alternative, func(r rune) bool { return r == ',' }) {
			m := conditionSyntax.FindStringSubmatch(condition)
			if m == nil {
				return false, fmt.Errorf("%.80q is not a condition such as cuda>=12.4", condition)
			}
			have, isVersion := known[strings.ToLower(m[1])]
			want := ParseVersion(m[3])
			if isVersion && want == nil {
				return false, fmt.Errorf("%.80q does not end in a version", condition)
			}
			if have != nil && !slices.Contains(comparisons[m[2]], have.Compare(want)) {
				holds = false
			}
		}
		if holds {
			return true, nil
		}
	}
	return len(alternatives) == 0, nil
}
