package runtime

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// ScriptsVariable names the directory of shell scripts with which an Apptainer image defines its environment.
const ScriptsVariable = "MUSTER_ENV_SCRIPTS"

// A Startup is what runs inside a container before its command: first the scripts in $MUSTER_ENV_SCRIPTS, if that is
// set, and then Entrypoint. Variables are NAME=VALUE.
type Startup struct {
	Login      bool     `json:",omitempty"` // before all that, a login shell reads its profiles
	Defaults   []string `json:",omitempty"` // hidden from the scripts, and set unless they set them
	Overrides  []string `json:",omitempty"` // set whatever the scripts do
	Entrypoint []string `json:",omitempty"` // gets the command as its arguments
}

// chooseShell runs the script in $0. Apptainer evaluates environment scripts with bash's syntax, so bash is preferred.
const chooseShell = `for sh in /bin/bash /bin/sh; do [ -x $sh ] && exec $sh -c "$0" muster "$@"; done`

// chooseLoginShell is chooseShell for Startup.Login.
const chooseLoginShell = `export MUSTER_START_DIR="$PWD" MUSTER_START_PATH="$PATH"
for sh in /bin/bash /bin/sh; do [ -x $sh ] && exec $sh -l -c "$0" muster "$@"; done`

// afterLogin precedes the loader in a login shell. It returns to the working directory, and restores the image's
// directories to PATH, which Debian's and SUSE's profiles reset: the standard ones at the end, all others at the front.
const afterLogin = `set +eu -f; cd "$MUSTER_START_DIR"; IFS=:; _muster_front=
for _muster_dir in $MUSTER_START_PATH; do
	case :$PATH: in *:"$_muster_dir":*) continue ;; esac
	case :` + DefaultPath + `: in
	*:"$_muster_dir":*) PATH=$PATH:$_muster_dir ;;
	*) _muster_front=$_muster_front$_muster_dir: ;;
	esac
done
export PATH="$_muster_front$PATH"; set +af; unset IFS MUSTER_START_DIR MUSTER_START_PATH _muster_dir _muster_front
`

// unescaper defines a function that loads the script in which Apptainer has stored a Docker image's ENV. Up to Apptainer 1.4
// and SingularityCE 4.3, each value is escaped twice there, so a shell would alter or reject it. The function decodes those
// lines and evaluates the others. It fails, having done nothing, if another version has built the image.
const unescaper = `_muster_escapes_twice() {
	[ -f "$MUSTER_ENV_SCRIPTS/../labels.json" ] || return 1
	while IFS= read -r _muster_label; do
		case $_muster_label in
		*'.apptainer.version": "1.'[0-4].* | *'.singularity.version": "3.'* | *'.singularity.version": "4.'[0-3].*) return 0 ;;
		esac
	done <"$MUSTER_ENV_SCRIPTS/../labels.json"
	return 1
}
_muster_decode() {
	_muster_name=${1#export }; _muster_name=${_muster_name%%=*}
	case $_muster_name in '' | [0-9]* | *[!A-Za-z0-9_]*) return 1 ;; esac
	_muster_rest=${1#*':-"'}; _muster_rest=${_muster_rest%'"}"'}; _muster_value=
	while :; do
		_muster_plain=${_muster_rest%%\\*}; _muster_value=$_muster_value$_muster_plain; _muster_rest=${_muster_rest#"$_muster_plain"}
		case $_muster_rest in
		'') break ;;
		'\\\\'*) _muster_value=$_muster_value\\; _muster_rest=${_muster_rest#????} ;;
		'\\\"'*) _muster_value=$_muster_value\"; _muster_rest=${_muster_rest#????} ;;
		'\\$'* | '\\` + "`" + `'*) _muster_rest=${_muster_rest#??} ;;
		'\t'*) _muster_value=$_muster_value'` + "\t" + `'; _muster_rest=${_muster_rest#??} ;;
		'\n'*) _muster_value=$_muster_value'` + "\n" + `'; _muster_rest=${_muster_rest#??} ;;
		*) return 1 ;;
		esac
	done
	eval "export $_muster_name=\"\${$_muster_name:-\$_muster_value}\""
}
_muster_unescape() {
	_muster_text=
	while IFS= read -r _muster_line || [ -n "$_muster_line" ]; do
		case $_muster_line in 'export '*'="${'*':-"'*\\*'"}"')
			_muster_escapes_twice || return 1
			_muster_decode "$_muster_line" && continue
		esac
		_muster_text=$_muster_text$_muster_line'` + "\n" + `'
	done <"$1"
	eval "$_muster_text" || :
}
`

// loader sources the scripts and executes its arguments. Values reach it in numbered variables, because other users
// can see arguments. Functions hide the command's arguments from the scripts. The directory of the host's drivers is
// hidden as well, because an image converted from Docker sets LD_LIBRARY_PATH only if it is empty. As under Apptainer,
// the standard directories that such an image's PATH lacks are appended to it, and the user's additions to PATH apply
// even if no script consumes them. BusyBox's shell has its own source, and refuses to parse a function of that name.
// A script's cd does not move the command.
const loader = unescaper + `command -v source >/dev/null || eval 'source() { _muster_file=$1; shift; command . "$_muster_file"; }'
_muster_each() {
	_muster_n=0
	while eval "_muster_kv=\${$1$_muster_n-}"; [ -n "$_muster_kv" ]; do
		"$2" "${_muster_kv%%=*}" "$_muster_kv" "$1$_muster_n" 2>/dev/null; _muster_n=$((_muster_n + 1))
	done
}
_muster_hide() { command unset -v "$1"; }
_muster_default() {
	case ${BASH_VERSION:+$1} in
	SHELLOPTS | BASHOPTS) eval "_muster_$1=\${2#*=}" ;;
	*) eval "[ -n \"\${$1+set}\" ]" || command export "$2" ;;
	esac
	unset "$3"
}
_muster_override() { command export "$2"; unset "$3"; }
_muster_scripts() {
	_muster_cwd=$PWD
	for _muster_script in "$MUSTER_ENV_SCRIPTS"/*.sh; do
		[ -f "$_muster_script" ] || continue
		case $_muster_script in
		*/10-docker2singularity.sh) _muster_unescape "$_muster_script" || . "$_muster_script" ;;
		*) . "$_muster_script" ;;
		esac
		case $_muster_script in */10-docker.sh | */10-docker2singularity.sh) _muster_complete_path ;; esac
	done
	[ "${PWD-}" = "$_muster_cwd" ] || command cd "$_muster_cwd" || exit 125
}
_muster_complete_path() {
	_muster_rest=` + DefaultPath + `:
	while [ -n "$_muster_rest" ]; do
		_muster_dir=${_muster_rest%%:*}; _muster_rest=${_muster_rest#*:}
		case :${PATH-}: in *:"$_muster_dir":*) ;; *) export PATH="${PATH:+$PATH:}$_muster_dir" ;; esac
	done
}
_muster_each MUSTER_DEFAULT_ _muster_hide
_muster_drivers=$LD_LIBRARY_PATH; unset LD_LIBRARY_PATH
[ -z "$MUSTER_ENV_SCRIPTS" ] || { _muster_scripts </dev/null; }
set +aeu; unset MUSTER_ENV_SCRIPTS
[ -z "$SING_USER_DEFINED_PREPEND_PATH" ] || export PATH="$SING_USER_DEFINED_PREPEND_PATH:$PATH"
[ -z "$SING_USER_DEFINED_APPEND_PATH" ] || export PATH="$PATH:$SING_USER_DEFINED_APPEND_PATH"
[ -z "$_muster_drivers" ] || export LD_LIBRARY_PATH="$_muster_drivers${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
_muster_each MUSTER_DEFAULT_ _muster_default
_muster_each MUSTER_OVERRIDE_ _muster_override
` + restoreOptions + `exec "$@"`

// restoreOptions passes on the caller's exported options of bash. Their variables are read-only in bash, so the loader has to turn
// the options on. The redirections hide the loader's own trace under "set -x".
const restoreOptions = `[ -z "$_muster_SHELLOPTS$_muster_BASHOPTS" ] || eval '{
	[ -z "$_muster_BASHOPTS" ] || { shopt -s ${_muster_BASHOPTS//:/ }; export BASHOPTS; }
	[ -z "$_muster_SHELLOPTS" ] || { export SHELLOPTS; set -o ${_muster_SHELLOPTS//:/ -o }; }
	exec "$@" 2>&$_muster_stderr {_muster_stderr}>&-
} {_muster_stderr}>&2 2>/dev/null'
`

// Wrap returns a command that performs s and then executes c. It needs /bin/sh in the container, unless s is nil.
func (s *Startup) Wrap(c Command) Command {
	if s == nil || len(c.Args) == 0 {
		return c
	}
	shellName := regexp.MustCompile(`^[A-Za-z_]\w*$`)
	var plain, numbered []string
	for _, kv := range s.Defaults {
		name, _, _ := strings.Cut(kv, "=")
		if _, set := LookupEnv(c.Env, name); set {
			continue
		}
		if shellName.MatchString(name) { // the loader evaluates the name
			numbered = append(numbered, fmt.Sprintf("MUSTER_DEFAULT_%d=%s", len(numbered), kv))
		} else {
			plain = append(plain, kv) // no script can set it
		}
	}
	for i, kv := range s.Overrides {
		numbered = append(numbered, fmt.Sprintf("MUSTER_OVERRIDE_%d=%s", i, kv))
	}
	c.Env = slices.Concat(plain, c.Env, numbered)
	shell, script := chooseShell, loader
	if s.Login {
		shell, script = chooseLoginShell, afterLogin+loader
	}
	c.Args = slices.Concat([]string{"/bin/sh", "-c", shell, script}, s.Entrypoint, c.Args)
	return c
}
