package runtime

import (
	"fmt"
	"regexp"
	"strings"
)

const bash = "/bin/bash"

var exportedFunction = regexp.MustCompile(`(?s)^BASH_FUNC_(\w[\w.:+@-]*)(?:%%|\(\))=(\(\) \{.*)`)

// optionSetters are the commands that turn on the options in each of bash's variables.
var optionSetters = map[string]string{"BASHOPTS": "shopt -s", "SHELLOPTS": "set -o"}

// startWithBash skips chooseShell in a wrapped command, for an image that is known to have bash. As /bin/sh, dash would drop exported
// functions, and variables whose names are no identifiers.
//
// The caller's functions and options must reach the command without affecting the image's scripts. So they travel in variables of other
// names, from which the loader restores them last.
func startWithBash(args, env []string) (_, changed []string) {
	if len(args) < 4 || args[2] != chooseShell {
		return args, env
	}
	var functions, options string
	for i, entry := range env {
		name, value, _ := strings.Cut(entry, "=")
		inner, rest, _ := strings.Cut(value, "=")
		isNumbered := strings.HasPrefix(name, "MUSTER_DEFAULT_") || strings.HasPrefix(name, "MUSTER_OVERRIDE_")
		if isNumbered && optionSetters[inner] != "" { // the loader cannot set it, but must find no gap in the numbers
			changed, name, value = append(changed, entry), inner, rest
		}
		hidden := fmt.Sprint("MUSTER_BASH_", i)
		switch function := exportedFunction.FindStringSubmatch(entry); {
		case function != nil:
			entry = fmt.Sprintf("%s=function %s %s\nbuiltin export -f %[2]s", hidden, function[1], function[2])
			functions += fmt.Sprintf(`builtin eval "$%s"; builtin unset %[1]s; `, hidden)
		case optionSetters[name] != "":
			entry = hidden + "=" + strings.ReplaceAll(value, ":", " ")
			options += fmt.Sprintf(`builtin unset IFS; for _muster_option in $%s; do builtin %s "$_muster_option" || :; done; builtin unset %[1]s; builtin export %[3]s; `,
				hidden, optionSetters[name], name)
		}
		changed = append(changed, entry)
	}
	restore := "{ shopt -s extglob; " + functions + "builtin shopt -u extglob; " + options + "} 2>/dev/null; builtin "
	script := strings.TrimSuffix(args[3], execCommand) + restore + execCommand
	return append([]string{bash, "-c", script, "muster"}, args[4:]...), changed
}
