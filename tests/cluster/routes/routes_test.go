package routes

import (
	"fmt"
	"slices"
)

// A route is a way for a user to run a program on an image or a directory.
type route struct {
	name      string
	scheduler schedulerName
	// kinds lists the kinds of source that the route can open. Tests use kinds[0] by default.
	kinds []sourceKind

	// command returns a shell line that opens src and runs the script at the path program. The script finds the source's files under "$1/".
	// The field is nil unless the route is a command, such as 'muster run'.
	command func(src *source, program string) string

	// These functions return the scheduler options that select src, such as --image. jobOptions is for submitting a job (sbatch), and
	// stepOptions is for starting a step (srun). A route sets at most one of the two fields.
	jobOptions, stepOptions func(src *source) string
}

func (r *route) isCommand() bool { return r.command != nil }

func (r *route) opens(kind sourceKind) bool { return slices.Contains(r.kinds, kind) }

var allKinds = []sourceKind{registryImage, imageFile, sharedDirectory}

var routes = []*route{
	{name: "wrapper", scheduler: slurmName, kinds: allKinds, command: wrapperCommand},
	runRoute,
	{name: "mount", scheduler: slurmName, kinds: allKinds, command: mountCommand},
	{name: "host-exec", scheduler: slurmName, kinds: []sourceKind{sharedDirectory}, command: hostExecCommand},
	{name: "Slurm step", scheduler: slurmName, kinds: allKinds, stepOptions: slurmOptions},
	{name: "Slurm batch", scheduler: slurmName, kinds: []sourceKind{registryImage, imageFile}, jobOptions: slurmOptions},
	{name: "Flux step", scheduler: fluxName, kinds: allKinds, stepOptions: fluxOptions},
	{name: "containerd", scheduler: containerdName, kinds: []sourceKind{registryImage}},
}

var runRoute = &route{name: "run", scheduler: slurmName, kinds: allKinds, command: runCommand}

func wrapperCommand(src *source, program string) string {
	image := "docker://" + src.image
	if src.kind == imageFile {
		image = src.image
	}
	return fmt.Sprintf(`PATH=$PATH:$APPTAINER_DIR/bin; eval "$(muster activate)"
		MUSTER_SHARED_DIRS=%s exec apptainer exec %s /bin/sh %s %[1]s`, src.directory, image, program)
}

func runCommand(src *source, program string) string {
	return fmt.Sprintf(`MUSTER_SHARED_DIRS=%s exec muster run --bind "$HOME" %s /bin/sh %s %[1]s`, src.directory, src.image, program)
}

// mountCommand returns a shell line that mounts the source and runs program outside any container. The shell unmounts the source on exit,
// even after SIGTERM, as a well-written job script would.
func mountCommand(src *source, program string) string {
	name := src.image
	if src.kind == sharedDirectory {
		name = src.directory
	}
	return fmt.Sprintf(`dir=$(mktemp -d -t mountpoint.XXXXXX); trap 'mountpoint -q $dir && muster umount -q $dir; rmdir $dir' EXIT; trap 'exit 143' TERM
		muster mount %s $dir && /bin/sh %s $dir`, name, program)
}

func hostExecCommand(src *source, program string) string {
	return fmt.Sprintf("exec muster host-exec --shared-dirs %s /bin/sh %s %[1]s", src.directory, program)
}

// slurmOptions returns the Slurm options that select the source. For a shared directory, the options name no image.
func slurmOptions(src *source) string {
	if src.kind == sharedDirectory {
		return "--export=ALL,MUSTER_SHARED_DIRS=" + src.directory
	}
	if src.pull != "" {
		return "--image-pull=" + src.pull + " --image=" + src.image
	}
	return "--image=" + src.image
}

func fluxOptions(src *source) string {
	if src.kind == sharedDirectory {
		return "--env=MUSTER_SHARED_DIRS=" + src.directory
	}
	if src.pull != "" {
		return "-o muster.pull=" + src.pull + " -o muster.image=" + src.image
	}
	return "-o muster.image=" + src.image
}
