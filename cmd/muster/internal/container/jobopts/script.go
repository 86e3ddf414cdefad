package jobopts

import "regexp"

// startsContainerPattern matches a line of a batch script that starts a step or a container, outside a comment. It is a POSIX extended
// regular expression, which jobhooks/slurm/spank/script.h repeats.
const startsContainerPattern = `^(([^#]|[^#[:space:]]#+)*[^#[:alnum:]_])?` +
	`(srun|flux[[:blank:]]+(run|submit|bulksubmit|batch)|MUSTER_ROOTFS|MUSTER_BUNDLE|ch-run|` +
	`(muster|apptainer|singularity|enroot|podman|docker)([[:blank:]].*)?[[:blank:]](run|exec|shell|start))([^[:alnum:]_.-]|$)`

// AllowsScript reports whether a batch job with an image may run this script. The script itself runs on the host, so it must start a
// step or a container, unless the user has said that it need not.
func (o Options) AllowsScript(script string) bool {
	return o.HostScript || regexp.MustCompile("(?m)"+startsContainerPattern).MatchString(script)
}
