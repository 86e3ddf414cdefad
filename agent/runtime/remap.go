package runtime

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
