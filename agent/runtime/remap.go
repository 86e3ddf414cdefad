package runtime

import "slices"

// withoutHostAccounts removes the site's mounts of account files. Package managers need the image's own accounts, and add to them.
func withoutHostAccounts(binds []Bind) []Bind {
	return slices.DeleteFunc(binds, func(b Bind) bool { return b.Optional && isHostAccounts(b) })
}

// apt downloads as the user _apt, and verifies that it has become that user. A remapped root is the container's only
// user, so apt has to be told to stay root.
const (
	aptConfDir = "/etc/apt/apt.conf.d"
	aptAsRoot  = "APT::Sandbox::User \"root\";\n"
)

// configureApt lets apt work for a remapped root, if the image has apt.
func (s *stage) configureApt() {
	dir, err := beneath(s.root, aptConfDir, missingFails)
	if err != nil {
		return
	}
	_ = dir.Close()
	_ = s.writeInLayer(aptConfDir+"/99muster-remap-root", []byte(aptAsRoot)) // apt needs a writable root anyway
}
