package slurm

import (
	"cmp"
	"strings"
)

// A Site holds the paths and options of an installation, which are the same on all nodes.
type Site struct {
	Muster string // the program
	Config string // its configuration; empty: the default
	Jobs   string // hooks.jobs
	Socket string // where the agent serves hooks
	Hooks  string // directory of Scripts, and of ask, launch, step and task-prolog
	Plugin string // the SPANK plug-in
	Bin    string // directory of scontrol; empty: /usr/bin
	Pyxis  bool   // the plug-in also accepts the options of pyxis
	// Launchers is a directory that is distributed with slurm.conf. If it is set, slurm.conf names launchers there,
	// which tolerate nodes without muster, instead of the hooks themselves.
	Launchers string
}

// quote makes s one word of sh.
func quote(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }

const (
	writtenBy  = "# Written by 'muster install slurm'.\n"
	scriptHead = "#!/bin/sh\n" + writtenBy

	exitUnlessImage = `case "$SPANK_MUSTER_IMAGE,$SLURM_JOB_COMMENT" in
,*image=*) ;;
,*) exit 0 ;;
esac
`
)

// Scripts returns the hooks by file name. They are shell scripts so that jobs without an image do not pay for starting
// muster, and they only match user input against a pattern. Slurm drains a node whose hook fails, so they pass on only
// exit code 1: not a missing muster, an invalid agent.yaml or a crash.
func (s Site) Scripts() map[string]string {
	muster := quote(s.Muster)
	if s.Config != "" {
		muster += " --config " + quote(s.Config)
	}
	prepare := "[ -x " + quote(s.Muster) + ` ] || { echo "muster: not installed on this node" >&2; exit 0; }` + "\n" +
		"export PATH=" + quote(cmp.Or(s.Bin, "/usr/bin")) + ":/usr/local/bin:/usr/bin:/bin\n"
	// ask hands the hook to the agent, and falls back to running muster.
	ask := quote(s.Hooks + "/ask")
	run := func(hook string) string {
		return prepare + "set --\n[ -x " + ask + " ] && set -- " + ask + " " + quote(s.Socket) + "\n" +
			`"$@" ` + muster + " hook slurm " + hook + "\n[ $? != 1 ]\n"
	}
	// Always run the prolog if the job already has a record. The record means that an earlier run of the job ended without an epilog, so
	// the prolog must remove that run's containers.
	hasRecord := "[ -e " + quote(s.Jobs) + `/slurm-"$SLURM_JOB_ID" ]`
	return map[string]string{
		"prolog":      scriptHead + hasRecord + " || " + exitUnlessImage + run("prolog"),
		"prolog-ctld": scriptHead + exitUnlessImage + run("prolog-ctld"),
		"epilog-ctld": scriptHead + exitUnlessImage + run("epilog-ctld"),
		"epilog":      scriptHead + hasRecord + " || exit 0\n" + run("epilog"),
		"resume":      scriptHead + prepare + "exec " + muster + " hook slurm resume\n",
		"importer":    scriptHead + "exec " + muster + " importer \"$@\"\n", // pyxis's importer= takes no arguments
	}
}

// launcher returns a script that runs a hook if this node has it. Without task-prolog it stops tasks that need an image.
func (s Site) launcher(hook string) string {
	path := quote(s.Hooks + "/" + hook)
	if hook != "task-prolog" {
		return scriptHead + "[ -x " + path + " ] || exit 0\n. " + path + "\n"
	}
	// For a task without an image only the guard's own refusal counts, since a node may forbid users to run the program.
	return scriptHead + `case "${SLURM_MUSTER_STEP_OPTIONS:-${SLURM_SPANK_MUSTER_OPTIONS:-$MUSTER_STEP_IMAGE}}" in
""|none|*'image=none&') ` + path + ` 2>/dev/null; [ $? != 1 ]; exit ;;
esac
[ -x ` + path + " ] && exec " + path + `
echo "print muster is not installed on node $SLURMD_NODENAME: refusing to run the job outside its image"
exit 1
`
}

// A Key is a line of slurm.conf.
type Key struct{ Name, Value, Why string }

// Keys returns the settings that muster uses. Plan fits them to a site.
func (s Site) Keys() []Key {
	return []Key{
		{"Prolog", s.Hooks + "/prolog", "mounts a job's image"},
		{"Epilog", s.Hooks + "/epilog", "releases a job's images"},
		{"TaskProlog", s.Hooks + "/task-prolog", "keeps tasks from running outside their image"},
		{"PrologSlurmctld", s.Hooks + "/prolog-ctld", "starts prefetching, and holds jobs with an invalid image"},
		{"EpilogSlurmctld", s.Hooks + "/epilog-ctld", "cancels prefetching for jobs that have ended"},
		{"ResumeProgram", s.Hooks + "/resume", "starts prefetching on nodes that boot for a job"},
		{"PrologFlags", "Alloc,DeferBatch", "runs the prologs of all nodes at allocation, before the batch script"},
		{"PrologEpilogTimeout", "120", "bounds a hook that hangs"},
		{"BatchStartTimeout", "60", "leaves time for the prologs of large jobs"},
	}
}

// PluginLine returns the line for plugstack.conf. It is optional, so that a node without the plug-in keeps working.
func (s Site) PluginLine() string {
	l := "optional " + s.Plugin + " muster=" + s.Muster + " step=" + s.Hooks + "/step jobs=" + s.Jobs
	if s.Config != "" {
		l += " config=" + s.Config
	}
	if s.Pyxis {
		l += " pyxis=1"
	}
	return l
}

// EnrootMounts is the default path for Containers.
const EnrootMounts = "/etc/enroot/mounts.d/50-muster.fstab"

// Containers returns the enroot mounts that pyxis needs: Slurm runs TaskProlog inside its containers, and fails the
// task if the program is not there.
func (s Site) Containers() string {
	const options = " none x-create=dir,bind,ro,nosuid,nodev,nofail,silent\n"
	return writtenBy + s.Hooks + " " + s.Hooks + options
}
