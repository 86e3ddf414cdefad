// Package stagecap lets a benchmark cap every stream, writer and hash of an agent at one rate. A small machine then shows
// how well the stages would use the cores of a large one. It does nothing unless the program is built with the tag stagecap
// and the linker has set rate.
package stagecap
