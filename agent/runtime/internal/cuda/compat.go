package cuda

import (
	"bytes"
	"debug/elf"
	"encoding/json"
	"io"
	"slices"
)

// CompatDir is where CUDA images keep a libcuda that runs on the kernel modules of older drivers.
const CompatDir = "/usr/local/cuda/compat"

// NGCCompatDir is where NGC's images keep theirs, out of the loader's sight. They use it only after a test on the GPU.
const NGCCompatDir = CompatDir + "/lib.real"

// maxNote bounds the note that lists those drivers, in bytes.
const maxNote = 64 << 10

// PreferCompat reports whether an image's libcuda of the given version should replace that of the node's driver. Recent
// ones list the driver branches that they run on. Others are assumed to run on every earlier branch. library is only read
// if it is newer than the driver.
func PreferCompat(library io.ReaderAt, version, driver string) bool {
	own, host := ParseVersion(version), ParseVersion(driver)
	if host == nil || own.Compare(host) <= 0 {
		return false
	}
	if supported, listed := supportedBranches(library); listed {
		return slices.Contains(supported, host[0])
	}
	return own[0] > host[0]
}

// ListsDriver reports whether a forward-compatibility libcuda names the branch of the node's driver as supported.
func ListsDriver(library io.ReaderAt, driver string) bool {
	host := ParseVersion(driver)
	supported, _ := supportedBranches(library)
	return host != nil && slices.Contains(supported, host[0])
}

func supportedBranches(library io.ReaderAt) (branches []int, listed bool) {
	defer func() { _ = recover() }() // debug/elf may panic on a malformed file
	f, err := elf.NewFile(library)
	if err != nil {
		return nil, false
	}
	section := f.Section(".note.cuda.fwd_compatibility")
	if section == nil {
		return nil, false
	}
	note, _ := io.ReadAll(io.LimitReader(section.Open(), maxNote))
	_, description, _ := bytes.Cut(note, []byte("NVIDIA Corporation\x00"))
	var fields struct{ Driver []int }
	err = json.Unmarshal(bytes.Trim(description, "\x00"), &fields)
	return fields.Driver, err == nil
}
