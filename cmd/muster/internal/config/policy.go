package config

// MayHavePolicy reports whether the node's file sets policy.command, or cannot be read whole.
func MayHavePolicy() bool {
	values, err := readFile("", ignore)
	command, _ := values["policy.command"].(string)
	return err != nil || command != ""
}
