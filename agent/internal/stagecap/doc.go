// Package stagecap lets a benchmark limit every stream, writer and hash of an agent to the same rate. With that limit, a small
// machine shows how well the steps of the transfer pipeline would use the cores of a large machine. The package does nothing
// unless the program is built with the tag stagecap and the linker has set the variable rate.
package stagecap
