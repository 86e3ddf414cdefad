//go:build !amd64

package multisha

// HasSHAExtensions reports whether the CPU is an amd64 whose SHA extensions are enabled.
func HasSHAExtensions() bool { return false }

// supportedKernels returns the sets that this CPU can run, by name.
func supportedKernels() map[string]*kernelSet { return map[string]*kernelSet{"portable": {}} }

func nativeKernels() *kernelSet { return supportedKernels()["portable"] }
