// Package cuda decides which NVIDIA driver libraries suit an image: the node's, the image's own forward-compatibility
// libraries, or neither. It loads no library, so it knows the driver's version but not the GPU's brand or architecture.
package cuda

import (
	"cmp"
	"regexp"
	"strconv"
	"strings"
)

// A Version is a dotted number, such as 535.183.01. Missing parts are 0.
type Version []int

// ParseVersion returns nil if s is not a version.
func ParseVersion(s string) (v Version) {
	for part := range strings.SplitSeq(s, ".") {
		n, err := strconv.ParseUint(part, 10, 31)
		if err != nil {
			return nil
		}
		v = append(v, int(n))
	}
	return v
}

func (v Version) part(i int) int {
	if i < len(v) {
		return v[i]
	}
	return 0
}

// Compare returns -1, 0 or 1.
func (v Version) Compare(w Version) int {
	for i := range max(len(v), len(w)) {
		if c := cmp.Compare(v.part(i), w.part(i)); c != 0 {
			return c
		}
	}
	return 0
}

var driverSuffix = regexp.MustCompile(`\.so\.(\d{3,}\.\d+(\.\d+)?)$`)

// FileVersion returns the driver version in a library's name, such as libcuda.so.535.183.01, or "".
func FileVersion(name string) string {
	if m := driverSuffix.FindStringSubmatch(name); m != nil {
		return m[1]
	}
	return ""
}

// branches maps a driver's major version to the newest CUDA that it implements.
var branches = map[int]string{
	384: "9.0", 390: "9.1", 396: "9.2", 410: "10.0", 418: "10.1", 440: "10.2", 450: "11.0", 455: "11.1", 460: "11.2",
	465: "11.3", 470: "11.4", 495: "11.5", 510: "11.6", 515: "11.7", 520: "11.8", 525: "12.0", 530: "12.1", 535: "12.2",
	545: "12.3", 550: "12.4", 555: "12.5", 560: "12.6", 565: "12.7", 570: "12.8", 575: "12.9", 580: "13.0", 590: "13.1",
}

// Implements returns the CUDA version of a driver, or "" if it is not known.
func Implements(driver string) string { return branches[ParseVersion(driver).part(0)] }
